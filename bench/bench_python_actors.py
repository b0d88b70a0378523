"""Times the same Python actors on Tesón or, with the argument `monarch`, on Monarch.

Prints a JSON line for each median. `make bench-actors` runs both and compares them.
"""

from __future__ import annotations

import asyncio
import dataclasses
import json
import os
import pathlib
import random
import signal
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING or "monarch" not in sys.argv:
    sys.path.append(str(pathlib.Path(__file__).resolve().parent.parent / "build/release/python"))
    import teson.actor as api
    from teson.rdma import RDMABuffer
else:
    import monarch.actor as api
    from monarch.rdma import RDMABuffer

CALLS, TENSORS, KILLS = (2_000, 10, 3) if "--quick" in sys.argv else (20_000, 30, 10)
SYNCS = 7


@dataclasses.dataclass
class Rollout:
    tokens: list[int]
    log_probs: list[float]


class Weights(api.Actor):
    """Holds 128 MiB in 16 layers."""

    def __init__(self, value: int) -> None:
        import numpy

        self.layers = [numpy.full(8 << 20, value, numpy.uint8) for _ in range(16)]

    @api.endpoint
    def push(self, receivers: Weights) -> None:
        receivers.load.call(self.layers).get()

    @api.endpoint
    def load(self, layers: list[Any]) -> None:
        for own, new in zip(self.layers, layers):
            own[:] = new

    @api.endpoint
    def lend(self) -> list[RDMABuffer]:
        return [RDMABuffer(layer.data) for layer in self.layers]

    @api.endpoint
    def read(self, buffers: list[RDMABuffer]) -> None:
        for own, buffer in zip(self.layers, buffers):
            buffer.read_into(own.data).get()

    @api.endpoint
    def check_and_clear(self, value: int) -> None:
        for layer in self.layers:
            assert (layer == value).all()
            layer[:] = 0


class Sink(api.Actor):
    @api.endpoint
    def count(self, rollouts: list[Rollout]) -> int:
        return len(rollouts)

    @api.endpoint
    def nothing(self) -> None:
        pass

    @api.endpoint
    def last(self, tensor: Any) -> float:
        return float(tensor[-1])

    @api.endpoint
    def pid(self) -> int:
        return os.getpid()


class AsyncSink(api.Actor):
    @api.endpoint
    async def nothing(self) -> None:
        pass


class Supervisor(api.Actor):
    @api.endpoint
    async def time_kill(self, name: str) -> float:
        self.name, self.told = name, asyncio.Event()
        victim = api.this_host().spawn_procs({"procs": 1}).spawn(name, Sink)
        pid = await victim.pid.call_one()
        began = time.perf_counter()
        os.kill(pid, signal.SIGKILL)
        await asyncio.wait_for(self.told.wait(), 120)
        return time.perf_counter() - began

    def __supervise__(self, failure: api.MeshFailure) -> bool:
        if self.name in failure.mesh_name:
            self.told.set()
        return True


def blocking(call: Callable[[], api.Future[Any]], count: int) -> list[float]:
    times = []
    for _ in range(count):
        began = time.perf_counter()
        call().get()
        times.append(time.perf_counter() - began)
    return times


async def awaiting(call: Callable[[], api.Future[Any]], count: int) -> list[float]:
    times = []
    for _ in range(count):
        began = time.perf_counter()
        await call()
        times.append(time.perf_counter() - began)
    return times


def report(name: str, unit: str, times: list[float]) -> None:
    value = statistics.median(times) * {"us": 1e6, "ms": 1e3}[unit]
    print(
        json.dumps({"name": f"python.{name}.p50_{unit}", "value": value, "unit": unit}), flush=True
    )


def time_weights(procs: api.ProcMesh) -> None:
    trainer = procs.spawn("trainer", Weights, 7)
    others = api.this_host().spawn_procs({"procs": 8})
    receivers = others.spawn("receivers", Weights, 0)
    report("weights_to_8", "ms", blocking(lambda: trainer.push.call_one(receivers), SYNCS))
    receivers.check_and_clear.call(7).get()
    buffers = trainer.lend.call_one().get()
    report("weights_read_by_8", "ms", blocking(lambda: receivers.read.call(buffers), SYNCS))
    receivers.check_and_clear.call(7).get()
    others.stop().get()


def main() -> None:
    import torch

    procs = api.this_host().spawn_procs({"procs": 1})
    sink, async_sink = procs.spawn("sink", Sink), procs.spawn("async_sink", AsyncSink)
    report("round_trip", "us", blocking(sink.nothing.call_one, CALLS))
    report("await", "us", asyncio.run(awaiting(sink.nothing.call_one, CALLS)))
    report("await_async_endpoint", "us", asyncio.run(awaiting(async_sink.nothing.call_one, CALLS)))
    tensor = torch.ones(16 << 20)
    assert sink.last.call_one(tensor).get() == 1
    report("tensor_64_mib", "ms", blocking(lambda: sink.last.call_one(tensor), TENSORS))
    rollouts = [
        Rollout(random.choices(range(150_000), k=2048), [-random.random() for _ in range(2048)])
        for _ in range(256)
    ]
    report("rollouts", "ms", blocking(lambda: sink.count.call_one(rollouts), TENSORS))
    time_weights(procs)
    time_kill = procs.spawn("supervisor", Supervisor).time_kill
    report(
        "kill_to_supervisor", "ms", [time_kill.call_one(f"victim{n}").get() for n in range(KILLS)]
    )
    procs.stop().get()


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        os.environ["TESON_ACTOR_DIR"] = folder
        main()
