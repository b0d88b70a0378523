"""Records a training pass's negotiations (see shard_group.py), so that repeats can skip them."""

from __future__ import annotations

import collections
from typing import Any, NamedTuple

import torch

from .pieces import Cut


class StorageRef(NamedTuple):
    """Names a ShardedStorage, which its owner may cast to another dtype before sending it."""

    number: int
    cast: tuple[torch.dtype, ...] = ()
    slice: int = 0  # the slice's index, in a transfer, which has a single owner
    cut: Cut | None = None  # With a cut, each worker gets only its own piece.


class Request(NamedTuple):
    """What one worker brings to a negotiation."""

    parts: tuple[StorageRef, ...]
    offer: Any  # this worker's offer for the wave's gradient reduction
    is_done: bool
    value: Any


class Agreement(NamedTuple):
    """The outcome of a negotiation, which is the same on all workers. The lists are by rank."""

    readers: dict[tuple[StorageRef, int], list[int]]  # the ranks, by slice and its owner
    offers: list[Any]
    are_done: list[bool]
    values: list[Any]


class Schedule:
    """The negotiations of one kind of pass, up to the negotiation at which all workers are done.

    Whether the schedule is followed depends only on agreements, so all workers decide alike."""

    def __init__(self, repeats_min: int) -> None:
        self.ahead: collections.deque[tuple[Request, Agreement]] = collections.deque()
        # `may_repeat` says whether this worker can compute the pass again, as it must if a worker
        # leaves the schedule.
        self.may_repeat = True
        self.is_left = False  # A worker has taken another path, so this pass has no gradient.
        self._recorded: list[tuple[Request, Agreement]] = []
        self._recording: list[tuple[Request, Agreement]] = []
        self._repeats = 0
        self._repeats_min = repeats_min

    @property
    def is_steady(self) -> bool:
        return self._repeats >= self._repeats_min

    def owners(self) -> dict[StorageRef, int]:
        """Returns the owner of each slice that the recorded pass gathers."""
        return dict(key for _, agreement in self._recorded for key in agreement.readers)

    def begin(self, follows: bool) -> None:
        self.ahead.extend(self._recorded if follows else ())
        self._recording = []

    def record(self, request: Request, agreement: Agreement) -> None:
        if not all(agreement.are_done):
            self._recording.append((request, agreement))

    def end(self) -> None:
        new, old = ([each for _, each in steps] for steps in (self._recording, self._recorded))
        # Transfers for experts depend on the tokens, and so cannot be scheduled.
        has_experts = any(any(each.values) for each in new)
        self._repeats = self._repeats + 1 if new == old and not has_experts else 0
        self._recorded = self._recording
