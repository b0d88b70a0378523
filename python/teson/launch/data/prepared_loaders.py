"""Groups a loader's batches into steps, and keeps Accelerate's end-of-loader flag correct.

Accelerate acts on whether the running loop is at its loader's last batch: `accumulate` then ends
the step early, and `gather_for_metrics` drops the padding. The job reads its items ahead, so the
flag would be set too early.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Iterable, Iterator
from contextlib import ExitStack
from typing import Any, Callable, Generic, TypeVar

T = TypeVar("T")
R = TypeVar("R")


def _is_at_end() -> bool:
    """Whether the innermost running loop over a prepared loader has got its last batch."""
    module = sys.modules.get("accelerate.data_loader")
    return module is not None and module.GradientState().end_of_dataloader


class Batched(Generic[T]):
    """An iterable over lists of `size` consecutive values. A pass's last list may be shorter."""

    def __init__(self, values: Iterable[T], size: int) -> None:
        if size < 1:
            raise ValueError(f"job.batched() needs a size of at least 1, but got {size}")
        self._values: Any = values
        self._size = size

    def __len__(self) -> int:
        return math.ceil(len(self._values) / self._size)

    def __iter__(self) -> Iterator[list[T]]:
        was_at_end = _is_at_end()  # An enclosing loop's loader may be at its end.
        group = []
        for value in self._values:
            group.append(value)
            # One more `next` would close a prepared loader before its last step.
            if len(group) == self._size or (_is_at_end() and not was_at_end):
                yield group
                group = []
        if group:
            yield group


def by_index(
    function: Callable[[T], R], source: Iterable[T], is_training: bool
) -> tuple[Callable[[int], R], list[T]]:
    """Returns a function of an item's index, and the items of `source`.

    Only the last item sees Accelerate's `end_of_dataloader`, whether the loader is `source` or the
    training loop's loader."""
    items = list(source)
    module = sys.modules.get("accelerate.data_loader")
    if module is None:
        return lambda index: function(items[index]), items
    prepared: Any = source if isinstance(source, module.DataLoaderStateMixin) else None

    def call(index: int) -> R:
        with ExitStack() as stack:
            if prepared is not None:
                prepared.begin()
                stack.callback(prepared.end)
            if (loader := module.GradientState().active_dataloader) is not None:
                is_at_end = loader is prepared or (is_training and loader.end_of_dataloader)
                stack.callback(setattr, loader, "end_of_dataloader", loader.end_of_dataloader)
                loader.end_of_dataloader = is_at_end and index + 1 == len(items)
            return function(items[index])

    return call, items
