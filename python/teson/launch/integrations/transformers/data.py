"""Makes each batch of a Trainer depend only on its position, so that a restart can skip ahead."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import nullcontext
from itertools import count, islice, starmap
from typing import Any

import torch

from teson.launch import current
from teson.launch.data.pipeline import Pipeline, State, are_equal
from teson.launch.data.seeking import Seed
from teson.launch.runtime import randomness
from teson.launch.state.values import digest, hash_text, is_data, leaves_of
from teson.launch.step.rounds import Version
from teson.launch.tensor.elements import is_ordinary


class _Wrapper:
    def __init__(self, wrapped: Any) -> None:
        self._wrapped = wrapped

    def __len__(self) -> int:
        return len(self._wrapped)

    def __getattr__(self, name: str) -> Any:
        if name == "_wrapped":  # The attribute is missing during unpickling.
            raise AttributeError(name)
        return getattr(self._wrapped, name)


class _Indices(list[Any]):
    """The sample indices of a batch, which carry the batch's position to a DataLoader worker."""

    def __init__(self, place: int, original: Any) -> None:
        super().__init__(original)
        self.place = place
        self.original = original if hasattr(original, "__len__") else list(self)


class SamplerRecord:
    """Lets a restart repeat an epoch of a sampler that follows the training.

    Such a sampler may draw its whole epoch at once, so the record has its state at the epoch's
    start. Or it may draw each batch from its present state, so the record also has the batches
    that were drawn and are not trained on yet."""

    def __init__(self) -> None:
        self._pipeline = Pipeline()
        self._start: State = {}
        self._drawn: dict[int, list[Any]] = {}  # by place
        self._saved: dict[int, list[Any]] = {}

    def begin_epoch(self, loader: Any, saved: Any) -> None:
        """Call it after `seed_batches`. A restarted worker passes a result of `save`."""
        sampler = getattr(getattr(loader, "base_dataloader", loader), "batch_sampler", None)
        self._drawn = {}
        if type(sampler) is not _PlacingSampler:
            return
        vars(sampler)["_teson_record"] = self
        self._pipeline.search(None, batch_sampler=sampler._wrapped)
        start, self._saved = saved or ({}, {})
        self._pipeline.load(start)
        self._start = self._pipeline.state(with_orders=True)

    def take(self, batch: _Indices) -> _Indices:
        saved = self._saved.pop(batch.place, None)
        if saved is not None and digest(saved) != digest(list(batch)):
            batch = _Indices(batch.place, saved)
        self._drawn[batch.place] = list(batch)
        return batch

    def begin_step(self, place: int) -> None:
        """The batches before `place` have been trained on."""
        self._drawn = {key: each for key, each in self._drawn.items() if key >= place}

    def save(self) -> Any:
        return self._start, self._drawn if is_data(self._drawn) else {}


class _PlacingSampler(_Wrapper):
    """A batch sampler that numbers its batches, since the same indices may occur twice."""

    def __init__(self, sampler: Any, first: int) -> None:
        vars(self).update(_wrapped=sampler, _teson_part=sampler, _first=first, _teson_record=None)

    def __iter__(self) -> Iterator[_Indices]:
        batches = starmap(_Indices, enumerate(self._wrapped, self._first))
        return map(self._teson_record.take, batches) if self._teson_record else batches

    def __setattr__(self, name: str, value: object) -> None:
        setattr(self._wrapped, name, value)

    def __reduce_ex__(self, protocol: Any) -> Any:
        return self._wrapped.__reduce_ex__(protocol)

    __class__ = property(lambda self: type(self._wrapped))  # `isinstance` sees the wrapped class.


class SeededDataset(_Wrapper):
    """Reads and collates each batch under the batch's own seed, in any DataLoader process."""

    def __init__(self, dataset: Any, collate: Callable[[list[Any]], Any]) -> None:
        super().__init__(dataset)
        self._collate = collate
        self._seed = torch.initial_seed()
        self.shared_epoch = torch.zeros((), dtype=torch.int64).share_memory_()  # type: ignore[no-untyped-call]
        # `has_state` becomes 1 once reading a batch has changed the data set or the collator.
        self.has_state = self.shared_epoch.clone().share_memory_()
        self._pipeline: Pipeline | None = None
        # `_may_be_pinned` is about the last batch, whose copy to the GPU may still be queued.
        self._may_be_pinned = False

    def __getstate__(self) -> object:
        return vars(self) | {"_pipeline": None}

    def _teson_parts(self) -> tuple[Any, Any]:
        return self._wrapped, self._collate

    @property
    def _teson_is_seekable(self) -> bool:
        """Whether each batch follows from its position, so that the loader needs no journal."""
        return not self.has_state

    def __getitem__(self, index: int) -> Any:
        return self._wrapped[index]

    def __getitems__(self, indices: list[int]) -> Any:
        if self._pipeline is None:
            self._pipeline = Pipeline()
            self._pipeline.search(self)
        before, has_gpu = self._pipeline.state(), torch.cuda.is_initialized()  # type: ignore[no-untyped-call]
        if has_gpu and self._may_be_pinned:  # The collator may reuse the pinned memory.
            torch.cuda.current_stream().synchronize()
        key = indices.place if type(indices) is _Indices else indices
        indices = getattr(indices, "original", indices)
        with randomness.seeded(self._seed, int(self.shared_epoch), key):
            read = getattr(self._wrapped, "__getitems__", None)
            batch = self._collate(read(indices) if read else [self._wrapped[i] for i in indices])
        if not are_equal(before, self._pipeline.state()):
            self.has_state.fill_(1)
        self._may_be_pinned = has_gpu and not _is_pageable(batch)
        return batch


def _is_pageable(batch: Any) -> bool:
    return all(is_ordinary(x) and not x.is_pinned() for x in leaves_of(batch))


class RereadLoader(_Wrapper):
    """A loader that skips batches by reading and dropping them.

    An IterableDataset needs this wrapper, and its batches are seeded from `epoch`. A data set or
    collator with state needs the wrapper too, with None for `epoch`."""

    def __init__(self, loader: Any, epoch: int | None) -> None:
        super().__init__(loader)
        self._epoch = epoch
        self.skipped = 0
        # A stream's loader has StreamSeeker.begin_pass here, and so rereads only a few batches.
        self.seek: Callable[[Any, Seed, int], int] = lambda *_: 0

    def __iter__(self) -> Iterator[Any]:
        first = self.seek(self._wrapped, (torch.initial_seed(), self._epoch), self.skipped)
        batches = iter(self._wrapped)
        for index in count(first):
            key = torch.initial_seed(), self._epoch, index
            with nullcontext() if self._epoch is None else randomness.seeded(*key):
                batch = next(batches, self)
            if batch is self:
                return
            if index >= self.skipped:
                yield batch


class DealtLoader(_Wrapper):
    """A loader that `read` iterates over, which deals the loader's batches if it can."""

    def __init__(self, loader: Any, read: Callable[[Any], Iterator[Any]]) -> None:
        super().__init__(loader)
        self._read = read

    def __iter__(self) -> Iterator[Any]:
        return self._read(self._wrapped)


def unwrapped(loader: Any) -> Any:
    """Returns the loader that `deal_batches` would hand to its `read`."""
    return loader._wrapped if isinstance(loader, RereadLoader) else loader


def deal_batches(loader: Any, read: Callable[[Any], Iterator[Any]]) -> Any:
    """Returns a loader whose batches come through `read`."""
    if not isinstance(loader, RereadLoader):
        return DealtLoader(loader, read)
    loader._wrapped = DealtLoader(loader._wrapped, read)
    return loader


def skip_batches(skip: Callable[[Any, int], Any], dataloader: Any, num_batches: int = 0) -> Any:
    """Wraps a function that returns a loader without its first batches."""
    if isinstance(dataloader, DealtLoader):
        return DealtLoader(skip_batches(skip, dataloader._wrapped, num_batches), dataloader._read)
    if not isinstance(dataloader, RereadLoader):
        return skip(dataloader, num_batches)
    dataloader.skipped = num_batches
    return dataloader


class Lookahead(Iterator[Any]):
    """Reads a step's batches before the trainer asks, and counts the batches that it takes."""

    def __init__(self, source: Iterator[Any]) -> None:
        self.source = source
        self.taken = 0
        self._ahead: list[Any] = []

    def peek(self, batches: int) -> list[Any]:
        """Returns the next `batches` batches without consuming them, or fewer at the end."""
        self._ahead += islice(self.source, max(batches - len(self._ahead), 0))
        return self._ahead[:batches]

    def drop(self, batches: int) -> None:
        """Consumes batches that `peek` has returned."""
        del self._ahead[:batches]

    def __next__(self) -> Any:
        batch = self._ahead.pop(0) if self._ahead else next(self.source)
        self.taken += 1
        return batch


def seeded_dataset(loader: Any) -> SeededDataset | None:
    """Returns the SeededDataset that `seed_batches` has put into `loader`, or None."""
    dataset = getattr(loader, "dataset", None)
    return dataset if isinstance(dataset, SeededDataset) else None


def _collated(batch: Any) -> Any:
    return batch


def seed_batches(
    loader: Any, epoch: int, call: object, is_joining: bool = False, skipped: int = 0
) -> Any:
    """Makes the batches of `loader` reproducible, and returns the loader to use in this epoch.

    `call` distinguishes this training or evaluation from the script's other calls. `skipped`
    batches are already missing from the loader's start."""
    # The seed must fit an int64.
    seed = hash_text(repr((call, epoch))) >> 1
    base = getattr(loader, "base_dataloader", loader)
    if getattr(base, "persistent_workers", False) and base.generator is None:
        # With persistent workers, only the loader's first iterator draws a seed. A restarted worker
        # creates that iterator later than its peers did, so the seed must not come from the global
        # generator.
        base.generator = torch.Generator().manual_seed(torch.initial_seed())
    if getattr(base, "batch_sampler", None) is None or isinstance(
        base.dataset, torch.utils.data.IterableDataset
    ):
        return RereadLoader(loader, seed)
    if not isinstance(base.dataset, SeededDataset):
        # A DataLoader refuses to have its data set assigned.
        vars(base).update(
            dataset=SeededDataset(base.dataset, base.collate_fn), collate_fn=_collated
        )
        vars(base)["batch_sampler"] = _PlacingSampler(base.batch_sampler, skipped)
    if base is not loader and str(getattr(loader, "device", "")).startswith("cuda"):
        # A worker would wait for the copy of each tensor of each batch that it loads.
        loader._non_blocking = True
    base.dataset.shared_epoch.fill_(seed)
    # A sampler's generator may carry over between epochs, so a restart replays the earlier epochs.
    for earlier in range(epoch if is_joining else 0):
        if hasattr(loader, "set_epoch"):
            loader.set_epoch(earlier)
        for _ in base.batch_sampler:
            pass
    return loader


class EvaluationWindows(_Wrapper):
    """An evaluation's loader, read ahead so that several workers can share a window of batches."""

    _SPAN = 128  # A batch's seed follows from its span of so many batches, and its index there.
    _BATCHES_PER_WORKER = 4

    def __init__(self, loader: Any, read: Callable[[Any], Iterator[Any]]) -> None:
        """`read` iterates over the loader."""
        super().__init__(loader)
        self._read = read
        runner = current.runner()
        # A restart replays the rounds, so their size must not follow the present workers.
        self._size = self._BATCHES_PER_WORKER * max(
            runner.script.first_workers, runner.workers.lanes
        )
        if runner.script.version < Version.SHORT_EVALUATION_ROUNDS:
            self._size = self._SPAN
        self.first = 0  # the index of the window's first batch in its span
        self.window: list[tuple[Any, bool]] = []  # each batch, and whether it is the last
        self.results: list[Any] = []  # the results of the window's remaining batches

    def set_last(self, is_last: bool) -> None:
        """Marks the last batch, in which Accelerate truncates the tensors that it gathers."""
        if hasattr(self._wrapped, "end_of_dataloader"):
            self._wrapped.end_of_dataloader = is_last

    def __iter__(self) -> Iterator[Any]:
        self.first = 0
        for batch in self._read(self._wrapped):
            is_last = getattr(self._wrapped, "end_of_dataloader", False)
            self.window.append((batch, is_last))
            if is_last or len(self.window) == min(self._size, self._SPAN - self.first):
                yield from self._drain()
        yield from self._drain()

    def _drain(self) -> Iterator[Any]:
        for batch, is_last in self.window:
            self.set_last(is_last)
            yield batch
        self.first = (self.first + len(self.window)) % self._SPAN
        self.window = []
