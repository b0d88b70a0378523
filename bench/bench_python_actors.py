"""Times the same Python actors on Tesón or, with the argument `monarch`, on Monarch.

Prints a JSON line for each median. `make bench-actors` runs both and compares them.
"""

from __future__ import annotations

import asyncio
import json
import os
import pathlib
import signal
import statistics
import sys
import tempfile
import time
from typing import TYPE_CHECKING, Any, Callable

if TYPE_CHECKING or "monarch" not in sys.argv:
    sys.path.append(str(pathlib.Path(__file__).resolve().parent.parent / "build/release/python"))
    import teson.actor as api
else:
    import monarch.actor as api

CALLS, TENSORS, KILLS = (2_000, 10, 3) if "--quick" in sys.argv else (20_000, 30, 10)


class Sink(api.Actor):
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
    time_kill = procs.spawn("supervisor", Supervisor).time_kill
    report(
        "kill_to_supervisor", "ms", [time_kill.call_one(f"victim{n}").get() for n in range(KILLS)]
    )
    procs.stop().get()


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        os.environ["TESON_ACTOR_DIR"] = folder
        main()
