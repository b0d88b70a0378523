"""Groups a loader's batches into steps, and keeps Accelerate's end-of-loader flag correct.

Accelerate acts on whether the running loop is at its loader's last batch: `accumulate` then ends
the step early, and `gather_for_metrics` drops the padding. The job reads its items ahead, so the
flag would be set too early.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any, Generic, TypeVar

import torch

from .dealing.batches import DeferredBatch, DeferredList, loaded
from .dealing.dealer import Dealer

T = TypeVar("T")
R = TypeVar("R")


def _is_at_end() -> bool:
    """Whether the innermost running loop over a prepared loader has got its last batch."""
    module = sys.modules.get("accelerate.data_loader")
    return module is not None and module.GradientState().end_of_dataloader


class Batched(Generic[T]):
    """An iterable over lists of `size` consecutive values. A pass's last list may be shorter."""

    def __init__(self, values: Iterable[T], size: int, dealer: Dealer, site: str) -> None:
        """`site` is the place in the script that has asked for these lists."""
        if size < 1:
            raise ValueError(f"job.batched() needs a size of at least 1, but got {size}")
        self._values: Any = values
        self._size = size
        self._dealer = dealer
        self._site = site

    def __len__(self) -> int:
        return math.ceil(len(self._values) / self._size)

    def __iter__(self) -> Iterator[list[T]]:
        was_at_end = _is_at_end()  # An enclosing loop's loader may be at its end.
        group = []
        values = self._values
        if not isinstance(values, (Sequence, torch.Tensor)):  # These have nothing left to load.
            values = self._dealer.read(values, self._site, self._size)
        for value in values:
            group.append(value)
            # One more `next` would close a prepared loader before its last step.
            if len(group) == self._size or (_is_at_end() and not was_at_end):
                yield self._finished(group)
                group = []
        if group:
            yield self._finished(group)

    def _finished(self, group: list[Any]) -> list[Any]:
        if type(group[0]) is not DeferredBatch:
            return group
        self._dealer.begin_step(group)
        obstacle = f"the script reads the batches from {self._site} outside job.accumulate()"
        return DeferredList(group, on_read=partial(self._dealer.explain, obstacle))


def by_index(
    function: Callable[[T], R], source: Iterable[T], items: Iterable[Any], is_training: bool
) -> tuple[Callable[[int], R], list[Any]]:
    """Returns a function of an item's index, and a list of the `items` that come from `source`.

    Only the last item sees Accelerate's `end_of_dataloader`, whether the loader is `source` or the
    training loop's loader."""
    listed = items.entries() if type(items) is DeferredList else list(items)
    module = sys.modules.get("accelerate.data_loader")
    if module is None:
        return lambda index: function(loaded(listed[index])), listed
    prepared: Any = source if isinstance(source, module.DataLoaderStateMixin) else None

    def call(index: int) -> R:
        with ExitStack() as stack:
            if prepared is not None:
                prepared.begin()
                stack.callback(prepared.end)
            if (loader := module.GradientState().active_dataloader) is not None:
                is_at_end = loader is prepared or (is_training and loader.end_of_dataloader)
                stack.callback(setattr, loader, "end_of_dataloader", loader.end_of_dataloader)
                loader.end_of_dataloader = is_at_end and index + 1 == len(listed)
            return function(loaded(listed[index]))

    return call, listed
