"""Makes a Trainer's batches depend on their place alone, so that a new worker can skip to one."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import count
from typing import Any, Callable

import torch

from teson.launch.runtime import randomness


class _Wrapper:
    def __init__(self, wrapped: Any) -> None:
        self._wrapped = wrapped

    def __len__(self) -> int:
        return len(self._wrapped)

    def __getattr__(self, name: str) -> Any:
        if name == "_wrapped":  # while it is being unpickled
            raise AttributeError(name)
        return getattr(self._wrapped, name)


class SeededDataset(_Wrapper):
    """Reads and collates each batch under a seed of its own, in whichever process does that."""

    def __init__(self, dataset: Any, collate: Callable[[list[Any]], Any]) -> None:
        super().__init__(dataset)
        self._collate, self._seed = collate, torch.initial_seed()
        self.shared_epoch = torch.zeros((), dtype=torch.int64).share_memory_()  # type: ignore[no-untyped-call]

    def __getitem__(self, index: int) -> Any:
        return self._wrapped[index]

    def __getitems__(self, indices: list[int]) -> Any:
        with randomness.seeded(self._seed, int(self.shared_epoch), indices):
            read = getattr(self._wrapped, "__getitems__", None)
            return self._collate(read(indices) if read else [self._wrapped[i] for i in indices])


class SeededStream(_Wrapper):
    """The loader of an IterableDataset. To skip batches, it must read them."""

    def __init__(self, loader: Any, epoch: int) -> None:
        super().__init__(loader)
        self._epoch, self.skipped = epoch, 0

    def __iter__(self) -> Iterator[Any]:
        batches = iter(self._wrapped)
        for index in count():
            with randomness.seeded(torch.initial_seed(), self._epoch, index):
                batch = next(batches, self)
            if batch is self:
                return
            if index >= self.skipped:
                yield batch


def _collated(batch: Any) -> Any:
    return batch


def seed_batches(loader: Any, epoch: int, is_joining: bool) -> Any:
    """Returns the loader to use in this epoch."""
    base = getattr(loader, "base_dataloader", loader)
    if getattr(base, "persistent_workers", False) and base.generator is None:
        # Only its first iterator draws a seed, and a new worker's first is the others' later one.
        base.generator = torch.Generator().manual_seed(torch.initial_seed())
    if getattr(base, "batch_sampler", None) is None or isinstance(
        base.dataset, torch.utils.data.IterableDataset
    ):
        return SeededStream(loader, epoch)
    if not isinstance(base.dataset, SeededDataset):
        # A DataLoader refuses to have its data set assigned.
        vars(base).update(
            dataset=SeededDataset(base.dataset, base.collate_fn), collate_fn=_collated
        )
    base.dataset.shared_epoch.fill_(epoch)
    # A sampler may have a generator that goes on from one epoch to the next.
    for earlier in range(epoch if is_joining else 0):
        if hasattr(loader, "set_epoch"):
            loader.set_epoch(earlier)
        for _ in base.batch_sampler:
            pass
    return loader


class EvaluationWindows(_Wrapper):
    """An evaluation's loader, read ahead so that several workers can share a window of batches."""

    _SIZE = 128  # The same for any number of workers, since an item's seed follows from its place.

    def __init__(self, loader: Any) -> None:
        super().__init__(loader)
        self.window: list[tuple[Any, bool]] = []  # each batch, and whether it is the last
        self.results: list[Any] = []  # of the batches that are still to come

    def set_last(self, is_last: bool) -> None:
        """accelerate cuts what it gathers in the last batch."""
        if hasattr(self._wrapped, "end_of_dataloader"):
            self._wrapped.end_of_dataloader = is_last

    def __iter__(self) -> Iterator[Any]:
        for batch in self._wrapped:
            is_last = getattr(self._wrapped, "end_of_dataloader", False)
            self.window.append((batch, is_last))
            if is_last or len(self.window) == self._SIZE:
                yield from self._drain()
        yield from self._drain()

    def _drain(self) -> Iterator[Any]:
        for batch, is_last in self.window:
            self.set_last(is_last)
            yield batch
        self.window = []
