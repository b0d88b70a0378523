"""Measures calls of a replicated actor on two replicas, beside an ordinary actor and a script.

Prints a JSON line for each figure. CPU times are sums over this program and all its descendants.
"""

from __future__ import annotations

import contextlib
import json
import os
import pathlib
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from typing import Any

sys.path.append(str(pathlib.Path(__file__).resolve().parent.parent / "build/release/python"))
import torch

import teson
from teson.actor import Actor, endpoint, this_host

CALLS, TENSORS, TRIALS = (500, 20, 1) if "--quick" in sys.argv else (3000, 100, 9)
REPEATS = 3
STEPS = 16
OPTIONS = ["--set=train.device=cpu", "--set=cluster.heartbeat_ms=1000"]
Figure = tuple[str, float, str]  # name, value and unit


class Learner(Actor):
    """Trains a transformer of 3 million parameters on four microbatches of 512 tokens."""

    def __init__(self) -> None:
        self.job = teson.join()
        torch.manual_seed(0)
        layer = torch.nn.TransformerEncoderLayer(256, 4, 768, dropout=0, batch_first=True)
        body = torch.nn.TransformerEncoder(layer, 4, enable_nested_tensor=False)
        self.model = torch.nn.Sequential(
            torch.nn.Embedding(1000, 256), body, torch.nn.Linear(256, 1000)
        )
        self.optimizer = torch.optim.AdamW(self.model.parameters())
        self.job.keep(model=self.model, optimizer=self.optimizer)

    @endpoint
    def nothing(self) -> None:
        pass

    @endpoint
    def last(self, tensor: torch.Tensor) -> float:
        return float(tensor[-1])

    @endpoint
    def update(self, microbatches: list[torch.Tensor]) -> float:
        losses = self.job.accumulate(self.backward, microbatches)
        self.optimizer.step()
        self.optimizer.zero_grad()
        return sum(losses)

    def backward(self, tokens: torch.Tensor) -> float:
        loss = torch.nn.functional.cross_entropy(self.model(tokens).flatten(0, 1), tokens.flatten())
        torch.autograd.backward(loss)
        return loss.item()


def microbatches() -> list[torch.Tensor]:
    return list(torch.randint(1000, (4, 4, 128), generator=torch.Generator().manual_seed(0)))


def cpu_seconds(pid: int) -> float:
    """Returns the CPU time of a process's threads, and of its living descendants."""
    total = 0.0
    for task in pathlib.Path(f"/proc/{pid}/task").glob("*"):
        with contextlib.suppress(OSError):
            total += int((task / "schedstat").read_text().split()[0]) / 1e9
            total += sum(cpu_seconds(int(each)) for each in (task / "children").read_text().split())
    return total


def cpu_ms(call: Callable[[], Any], count: int) -> float:
    """Returns the median over several series of the CPU time for one call."""
    call().get()
    series = []
    for _ in range(REPEATS):
        began = cpu_seconds(os.getpid())
        for _ in range(count):
            call().get()
        series.append((cpu_seconds(os.getpid()) - began) / count * 1e3)
    return statistics.median(series)


def median_step(times: list[float]) -> float:
    return statistics.median(after - before for before, after in zip(times, times[1:]))


def launched_loop() -> None:
    """Runs under `teson launch`."""
    learner: Any = Learner()
    items = microbatches()
    times = []
    for _ in learner.job.steps(range(STEPS)):
        learner.update(items)
        times.append(time.perf_counter())
    print("median step", median_step(times))


def called_step_seconds(learner: Any) -> float:
    items = microbatches()
    times = []
    for _ in range(STEPS):
        learner.update.call_one(items).get()
        times.append(time.perf_counter())
    return median_step(times)


def launched_step_seconds(run_dir: str) -> float:
    command = [str(teson.PROGRAM), "launch", "--replicas=2", f"--run-dir={run_dir}", *OPTIONS]
    command += [__file__, "--loop"]
    environment = os.environ | {"TESON_PYTHON": sys.executable}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=True)
    return float((done.stdout + done.stderr).partition("median step")[2].split()[0])


def throughput(learner: Any, folder: str) -> Iterator[Figure]:
    """The sides take turns, because the machine's speed drifts."""
    trials = [
        (called_step_seconds(learner), launched_step_seconds(f"{folder}/script{trial}"))
        for trial in range(TRIALS)
    ]
    ratios = [launched / called for called, launched in trials]
    yield "step.p50_ms", statistics.median(called for called, _ in trials) * 1e3, "ms"
    yield "throughput.of_script", statistics.median(ratios), "ratio"
    yield "throughput.of_script.min", min(ratios), "ratio"
    yield "throughput.of_script.max", max(ratios), "ratio"


def figures(folder: str) -> Iterator[Figure]:
    os.environ.update(TESON_ACTOR_DIR=f"{folder}/actors", OMP_NUM_THREADS="1")
    tensor = torch.zeros(2_500_000)
    procs = this_host().spawn_procs()
    ordinary = procs.spawn("ordinary", Learner)
    yield "ordinary_empty_call.cpu_ms", cpu_ms(ordinary.nothing.call_one, CALLS), "ms"
    ordinary_ms = cpu_ms(lambda: ordinary.last.call_one(tensor), TENSORS)
    yield "ordinary_10_mb_call.cpu_ms", ordinary_ms, "ms"
    procs.stop().get()

    learner = this_host().spawn_replicated(
        "learner", Learner, run_dir=f"{folder}/actor", replicas=2, options=OPTIONS
    )
    yield "empty_call.cpu_ms", cpu_ms(learner.nothing.call_one, CALLS), "ms"
    replicated_ms = cpu_ms(lambda: learner.last.call_one(tensor), TENSORS)
    yield "10_mb_call.cpu_ms", replicated_ms, "ms"
    yield "10_mb_call.of_ordinary", replicated_ms / ordinary_ms, "ratio"
    yield from throughput(learner, folder)
    learner.stop().get()


def main() -> None:
    # Actors print to this program's stdout, where tools/bench expects only figures.
    results = os.fdopen(os.dup(sys.stdout.fileno()), "w")
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())
    with results, tempfile.TemporaryDirectory(prefix="teson-bench-") as folder:
        for name, value, unit in figures(folder):
            line = {"name": f"replicated.{name}", "value": value, "unit": unit}
            print(json.dumps(line), file=results, flush=True)


if __name__ == "__main__":
    if "--loop" in sys.argv:
        launched_loop()
    else:
        main()
