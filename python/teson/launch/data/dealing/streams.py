"""A pass over a stream, of which every worker reads all rows, but collates only its own batches.

Whether a worker collates a batch at once or only on demand is its own choice, which changes no
result. It collates all batches of a pass's first step, and tests meanwhile whether it may stop.
"""

from __future__ import annotations

import copy
import weakref
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import torch

from teson.launch import Refusal
from teson.launch.data.pipeline import are_equal
from teson.launch.runtime import randomness
from teson.launch.state.census import listed
from teson.launch.state.values import stamp
from teson.launch.state.variables import module_variable

from .batches import LOAD_ALL_REMEDY, DeferredBatch
from .makers import MakerSettings, Snapshot, makers_of
from .passes import Plan
from .probe import probe
from .watch import LoadWatch

_PROBED_BATCHES = 2
_END: Any = object()
_reading: list[StreamPass] = []  # the pass that is asking its loader for a batch


class _Rows:
    """The rows of a batch that has not been collated."""

    def __init__(self, rows: list[Any]) -> None:
        self.rows = rows
        self.stamp = stamp(rows[:1])

    def are_intact(self) -> bool:
        """Whether the stream has not reused the rows' memory for later rows."""
        return stamp(self.rows[:1]) == self.stamp


class _Collated(NamedTuple):
    batch: Any
    changed: list[str]  # the variables that collating has changed
    is_random: bool  # whether the collator has drawn from the global generators


class StreamCollator:
    """Takes the place of a loader's collator, and lets a StreamPass put off its work."""

    def __init__(self, collate: Callable[[Any], Any]) -> None:
        self._teson_part = collate

    def __call__(self, rows: list[Any]) -> Any:
        return _reading.pop().collate(rows) if _reading else self._teson_part(rows)


class StreamPass:
    """Yields a DeferredBatch for each batch of a loader, which Accelerate may have prepared."""

    def __init__(self, loader: Any, plan: Plan, settle: Callable[[str], str]) -> None:
        """`settle` takes the reason why every worker must collate every batch, or "". It returns
        the reason that holds, which may be that of an earlier pass."""
        self._loader = loader
        self._base = getattr(loader, "base_dataloader", loader)
        self._plan = plan
        self._settle = settle
        self._collate = self._base.collate_fn
        self.name = type(self._base.dataset).__name__
        self.latest: Callable[[], DeferredBatch | None] = lambda: None
        self._makers = makers_of((), self._collate)
        self._watch = LoadWatch()
        makers = self._makers | plan.others
        self._settings = MakerSettings({} if self._base.num_workers else makers, looks_inside=True)
        self._count = 0  # the batches so far
        self._is_lazy = False
        # The following fields serve the test in the first step.
        self._obstacle = ""
        self._copies: list[Any] = []
        self._first: _Rows | None = None

    def __iter__(self) -> Iterator[DeferredBatch]:
        loader = self._loader
        if self._base.num_workers:
            self._settle("the loader's workers read and collate a stream")
        if loader is self._base:
            yield from self._batches()
            return
        # Accelerate's own loop would take each batch apart, so its steps are repeated here.
        loader.begin()
        loader.set_epoch(loader.iteration)
        batches = self._batches()
        batch = next(batches, None)
        while batch:
            following = next(batches, None)
            loader.end_of_dataloader = following is None
            if following is None and self._is_dispatched:
                loader.remainder = _accelerate("find_batch_size")(batch.fetch())
            device = loader.state.device if self._is_dispatched else loader.device
            yield batch if device is None else batch.to(device, loader._non_blocking)
            batch = following
        loader.iteration += 1
        loader.end()

    @property
    def _is_dispatched(self) -> bool:
        return type(self._loader) is _accelerate("DataLoaderDispatcher")

    def _batches(self) -> Iterator[DeferredBatch]:
        base = self._base
        if base.batch_sampler is not None and not base.num_workers:
            vars(base)["collate_fn"] = StreamCollator(self._collate)
        try:
            values = iter(base)
        finally:
            vars(base)["collate_fn"] = self._collate
        while (value := self._read(values)) is not _END:
            batch = DeferredBatch(self._count, indices=())
            batch.source = self
            if type(value) is _Rows:
                batch.rows = value
            else:
                batch.fetched = self._finish(value)
            self.latest = weakref.ref(batch)
            self._count += 1
            yield batch

    def _read(self, values: Iterator[Any]) -> Any:
        _reading[:] = [self]
        try:
            return next(values, _END)
        finally:
            _reading.clear()

    def collate(self, rows: list[Any]) -> Any:
        """Returns the batch, or its _Rows if this worker may never need the batch."""
        group = self._plan.group
        if self._count == max(group, _PROBED_BATCHES):
            self._end_test()
        # A restart finds its place by the digest of the last batch that a step has read.
        is_last = (self._count + (self._loader is self._base)) % group == 0
        if self._is_lazy and not is_last:
            return _Rows(rows)
        if self._is_lazy:
            return self._collate_stateless(rows)
        if self._obstacle or self._count >= max(group, _PROBED_BATCHES):
            return self._collate(rows)
        return self._collate_in_test(rows)

    def _collate_watched(self, rows: list[Any], settings: Snapshot | None) -> _Collated:
        before = randomness.get_state()
        with self._settings.as_of(settings):
            batch, changed = self._watch.run(lambda: self._collate(rows), self._makers)
        return _Collated(batch, changed, is_random=not are_equal(before, randomness.get_state()))

    def _collate_stateless(self, rows: list[Any], settings: Snapshot | None = None) -> Any:
        """Collates after the test, and reports if the collator has state after all."""
        collated = self._collate_watched(rows, settings)
        self._plan.on_change(collated.changed)
        return collated.batch

    def _collate_in_test(self, rows: list[Any]) -> Any:
        if len(self._copies) < _PROBED_BATCHES:
            try:
                self._copies.append(copy.deepcopy(rows))  # The collator may change its rows.
            except Exception:
                self._obstacle = "a stream's rows cannot be copied for a test of the collator"
        collated = self._collate_watched(rows, None)
        # The probe would miss a vocabulary or a running maximum, which has seen its rows by then.
        if collated.changed:
            self._obstacle = f"loading a batch changes {listed(collated.changed)}"
        if collated.is_random:
            self._obstacle = "the collator of a stream draws random numbers"
        self._first = self._first or _Rows(rows)
        return collated.batch

    def _end_test(self) -> None:
        def load(rows: list[Any]) -> Any:
            return self._collate(copy.deepcopy(rows))

        if self._first and not self._first.are_intact():
            self._obstacle = "the stream reuses the memory of its rows"
        if not self._obstacle and len(self._copies) == _PROBED_BATCHES:
            with self._plan.alone():
                verdict, _ = probe(load, (), self._collate, *self._copies)
            self._obstacle = verdict.state
        self._obstacle = self._settle(self._obstacle)
        self._is_lazy = not self._obstacle
        self._copies = []
        self._first = None

    def _finish(self, batch: Any) -> Any:
        """Does to a batch what Accelerate's dispatcher does in a single process."""
        if not self._is_dispatched:
            return batch
        batch = _accelerate("concatenate")([batch], dim=0)
        whole = slice(0, _accelerate("find_batch_size")(batch))
        return self._loader.slice_fn(batch, whole, process_index=0, num_processes=1)

    def load(self, batch: DeferredBatch) -> Any:
        rows = batch.rows
        if not rows.are_intact():
            raise Refusal(
                f"{self.name} has overwritten a row that it yielded earlier in the step; yield "
                f"copies, or {LOAD_ALL_REMEDY}"
            )
        with self._plan.alone(), randomness.seeded(torch.initial_seed(), rows.stamp):
            return self._finish(self._collate_stateless(rows.rows, batch.settings))

    def snapshot(self) -> Snapshot:
        return self._settings.snapshot()

    def expect(self, owned: dict[int, list[int]], start: int) -> None:
        """The rows are in memory already."""

    def expect_every(self, stride: int, start: int) -> None:
        """The rows are in memory already."""


def _accelerate(name: str) -> Any:
    return module_variable("accelerate.data_loader", name)
