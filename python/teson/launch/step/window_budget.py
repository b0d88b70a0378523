"""Sizes the prefetch windows so that a worker stays within its memory."""

from __future__ import annotations

import resource
from collections.abc import Collection

import torch

from teson.notices import Cost

from . import gpu_memory
from .rounds import Workers
from .sharding import ParameterSharding

# For each element of their size, a worker holds two windows of weights and two of gradients.
_BYTES_PER_ELEMENT = 4 * torch.float32.itemsize
_GROWTH_MIN = 1.25  # Each change costs some passes without a schedule.
# The optimizer makes its state after the first step, so only the second shows the peak.
_STEPS_TO_MEASURE = 2


class WindowBudget:
    """Begins with windows of one parameter, and lets them grow as far as the measured peak allows.

    Without `train.memory_budget`, only a job whose state nearly fills its GPUs does that. The size
    of the windows changes no bit."""

    def __init__(self, workers: Workers, sharding: ParameterSharding, given: float | None) -> None:
        self._workers = workers
        self._sharding = sharding
        self._given = given
        self._budget = given
        self._limit: int | None = None  # on a window's elements, once there is a budget
        self._is_decided = False
        self._highest = 0  # this worker's peak, which outlasts a script's reset of the statistics
        self._peak = 0  # the replica's peak at the latest decision

    def before_step(self, tensors: Collection[torch.Tensor]) -> None:
        """All workers of a replica must call it, with the kept `tensors`."""
        if not self._is_decided:
            self._is_decided = True
            self._budget = self._given or self._budget_if_tight(tensors)
            if self._budget:
                self._resize(1)
        elif self._budget and self._limit and self._sharding.steps >= _STEPS_TO_MEASURE:
            self._follow_peak(self._budget, self._limit)

    def note_peak(self) -> None:
        """Call it as a pass ends."""
        if self._budget:
            self._highest = max(self._highest, _peak_bytes(self._workers.device))

    def _budget_if_tight(self, tensors: Collection[torch.Tensor]) -> float | None:
        if self._workers.device.type != "cuda":
            return None
        capacity = min(self._workers.of_shards(gpu_memory.capacity(self._workers.device)))
        state = gpu_memory.state_bytes(tensors) / self._workers.shards
        windows = _BYTES_PER_ELEMENT * self._sharding.usual_window
        is_tight = state + windows > gpu_memory.STATE_SHARE_MAX * capacity
        return gpu_memory.USABLE_SHARE * capacity if is_tight else None

    def _follow_peak(self, budget: float, limit: int) -> None:
        """A peak never falls, so only a new one says anything about the present windows."""
        self.note_peak()
        peak = max(self._workers.of_shards(self._highest))
        if peak <= self._peak:
            return
        self._peak = peak
        wanted = limit + int((budget - peak) / _BYTES_PER_ELEMENT)
        wanted = max(min(wanted, self._sharding.usual_window), 1)
        if wanted < limit or wanted >= min(_GROWTH_MIN * limit, self._sharding.usual_window):
            self._resize(wanted)
        if self._given and peak > budget and limit == 1:
            problem = Cost(
                f"is {budget / 1e9:.3g} GB, but a worker needs {peak / 1e9:.3g} GB with the "
                "smallest windows. Use smaller microbatches, activation checkpointing or more "
                "--shards"
            )
            self._workers.warn_once(["train.memory_budget"], problem)

    def _resize(self, limit: int) -> None:
        if limit != self._limit:
            self._limit = limit
            self._sharding.limit_windows(limit)


def _peak_bytes(device: torch.device) -> int:
    if device.type == "cuda":
        return torch.cuda.max_memory_allocated(device)
    return 1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
