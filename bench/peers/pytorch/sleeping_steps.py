"""sleeping_steps.py STEPS SECONDS: a torchrun script whose steps sleep, as if a GPU computed.

Rank 0 prints the CPU seconds that a step takes in all processes of the job.
"""

from __future__ import annotations

import contextlib
import os
import statistics
import sys
import time
from pathlib import Path

import psutil  # type: ignore[import-untyped]
import torch
import torch.distributed as dist

LAYERS = 145  # with as many parameters as Llama 3 8B has tensors
WARM_STEPS = 300
STEPS_PER_READING = 10


def job_threads() -> list[Path]:
    """Those of the launcher, which the benchmark has started, and of its descendants."""
    benchmark = psutil.Process(int(os.environ["BENCHMARK_PID"]))
    processes = benchmark.children(recursive=True)
    return [
        file for each in processes for file in Path(f"/proc/{each.pid}").glob("task/*/schedstat")
    ]


def cpu_seconds(threads: list[Path]) -> float:
    nanoseconds = 0
    for file in threads:
        with contextlib.suppress(OSError):
            nanoseconds += int(file.read_text().split()[0])
    return nanoseconds / 1e9


def main() -> None:
    dist.init_process_group("gloo")
    layers = torch.nn.ModuleList(torch.nn.Linear(8, 8) for _ in range(LAYERS))
    optimizer = torch.optim.AdamW(layers.parameters(), fused=True)
    for parameter in layers.parameters():
        parameter.grad = torch.ones_like(parameter)

    def train(steps: int, seconds: float) -> None:
        for _ in range(steps):
            layers[0](torch.randn(64, 8)).square().mean().backward()
            time.sleep(seconds)
            dist.all_reduce(layers[0].weight.grad)  # type: ignore[arg-type]
            optimizer.step()
            optimizer.zero_grad()  # Only one layer goes on, so that the script adds little noise.

    train(WARM_STEPS, seconds=0)
    threads = job_threads()
    readings = []
    for _ in range(int(sys.argv[1]) // STEPS_PER_READING):
        before = cpu_seconds(threads)
        train(STEPS_PER_READING, seconds=float(sys.argv[2]))
        readings.append((cpu_seconds(threads) - before) / STEPS_PER_READING)
    if dist.get_rank() == 0:
        print(statistics.median(readings))
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
