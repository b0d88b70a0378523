"""What every side of a benchmark trains, and how a side in Python reports its steps."""

from __future__ import annotations

import collections
import fcntl
import itertools
import json
import os
import pathlib
import resource
import sys
import time
from typing import IO, Any, NamedTuple

# `teson launch` checks its first eight steps more thoroughly than later ones.
WARM_STEPS, TIMED_STEPS, PROFILED_STEPS = 8, 5, 2
# The keys of [model], with their names in transformers.
SHAPE = {
    "hidden": "hidden_size",
    "layers": "num_hidden_layers",
    "heads": "num_attention_heads",
    "kv_heads": "num_key_value_heads",
    "feed_forward": "intermediate_size",
    "vocabulary": "vocab_size",
}
_KERNELS_SHOWN, _GAPS_SHOWN = 30, 12


class Workload(NamedTuple):
    shape: tuple[int, ...]  # in the order of SHAPE
    length: int
    sequences: int  # in a microbatch
    accumulation: int = 1  # each rank's microbatches in a step
    ranks: int = 1
    on_gpus: bool = True
    is_bf16: bool = True
    threads: int = 1
    # "tied", "profile", and for a Trainer "checkpointing", "padded", "lora", "compile" or "liger"
    features: tuple[str, ...] = ()

    @property
    def tokens(self) -> int:
        """Of one rank in one step."""
        return self.length * self.sequences * self.accumulation

    @property
    def steps(self) -> int:
        return WARM_STEPS + TIMED_STEPS + PROFILED_STEPS * ("profile" in self.features)

    def flops(self) -> float:
        """Of one rank in one step, with causal attention and without recomputation."""
        hidden, layers, heads, kv_heads, feed_forward, vocabulary = self.shape
        block = 2 * hidden * hidden * (1 + kv_heads / heads) + 3 * hidden * feed_forward
        return 6 * self.tokens * (layers * (block + hidden * self.length) + hidden * vocabulary)

    def llama(self) -> Any:
        """Returns the model of transformers, with random weights on the current device."""
        from teson.training.hf.libraries import need

        transformers = need("transformers")
        config = transformers.LlamaConfig(
            **dict(zip(SHAPE.values(), self.shape)),
            tie_word_embeddings="tied" in self.features,
            use_cache=False,
        )
        return transformers.LlamaForCausalLM(config)


def take_turn(folder: pathlib.Path) -> IO[str]:
    """Waits until no side beside `folder` computes. The turn lasts until the file is closed.

    Sides may thus start together, and import their libraries while another side is timed."""
    turn = (folder.parent / "turn").open("a")
    fcntl.flock(turn, fcntl.LOCK_EX)
    return turn


class StepClock:
    """Writes the time and the peak memory of each step to FOLDER/rank-*.json."""

    def __init__(self, folder: pathlib.Path, workload: Workload) -> None:
        self._path = folder / f"rank-{os.getpid()}.json"
        self._workload = workload
        self._steps = 0
        self._profiler: Any = None

    def end_step(self) -> None:
        import torch

        ended = time.monotonic()
        peak = 1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        if self._workload.on_gpus:
            peak = torch.cuda.max_memory_allocated()
            torch.cuda.reset_peak_memory_stats()
        self._steps += 1
        if "profile" in self._workload.features:
            self._profile()
        with self._path.open("a") as file:
            print(json.dumps([ended, peak]), file=file)

    def _profile(self) -> None:
        import torch

        if self._steps == WARM_STEPS + TIMED_STEPS:
            torch.cuda.synchronize()
            self._profiler = torch.profiler.profile()
            self._profiler.start()
        elif self._steps == self._workload.steps:
            torch.cuda.synchronize()
            self._profiler.stop()
            events = self._profiler.events()
            kernels = [
                x for x in events if x.device_type.name == "CUDA" and not x.is_user_annotation
            ]
            self._path.with_name("profile.txt").write_text(f"{_times(kernels)}\n{_gaps(kernels)}")


def _times(kernels: list[Any]) -> str:
    """Returns a table of a step's kernels by their time."""
    times: dict[str, float] = collections.defaultdict(float)
    counts: collections.Counter[str] = collections.Counter()
    for kernel in kernels:
        times[kernel.name] += kernel.device_time / 1000 / PROFILED_STEPS
        counts[kernel.name] += 1
    lines = [f"{sum(times.values()):8.2f} ms {counts.total() // PROFILED_STEPS:6} kernels in all"]
    for name in sorted(times, key=times.__getitem__, reverse=True)[:_KERNELS_SHOWN]:
        lines.append(f"{times[name]:8.2f} ms {counts[name] // PROFILED_STEPS:6} {name[:160]}")
    return "\n".join(lines)


def _gaps(kernels: list[Any]) -> str:
    """Returns a table of the GPU's idle time in a step, by the kernels before and after it."""
    times: dict[str, float] = collections.defaultdict(float)
    for before, after in itertools.pairwise(sorted(kernels, key=lambda x: x.time_range.start)):
        idle_us = max(0, after.time_range.start - before.time_range.end)
        times[f"{before.name[:90]} -> {after.name[:90]}"] += idle_us / 1000 / PROFILED_STEPS
    longest = sorted(times, key=times.__getitem__, reverse=True)[:_GAPS_SHOWN]
    lines = [f"{times[name]:8.2f} ms {name}" for name in longest]
    return "\n".join([f"{sum(times.values()):8.2f} ms idle in all", *lines])


def arguments() -> tuple[pathlib.Path, Workload]:
    """Reads the command line of a side: its folder, and the workload as JSON."""
    return pathlib.Path(sys.argv[1]), Workload(*json.loads(sys.argv[2]))
