"""Finds a restarted Trainer's place in a stream, so that the other workers need not wait for it.

The leader publishes a *mark* of its place. Before a replacement joins, its *scout* gets to that
mark: with the data set's cursor (see starter.py) if that gives the right batch, and else by
reading. The Trainer's own pass then continues the scout's, and rereads only the latest batches.
"""

from __future__ import annotations

import copy
import math
import os
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any, NamedTuple

import torch
from torch.utils.data import DataLoader, IterableDataset

from teson.launch import StateDict
from teson.launch.runtime import notes, process, randomness
from teson.launch.runtime.analysis import tolerating_errors
from teson.launch.state.values import ValueWriter, digest, from_bytes, is_data
from teson.notices import Cost

from .dealing.streams import StreamCollator
from .loaders import HeadStart, journal_of, parts_of
from .pipeline import Pipeline
from .streams import is_stream, note_pass

Seed = tuple[object, ...]  # With a batch's index, it seeds the reading of that batch.
_NOTE = "the place in the stream"
_FAILED = "scouting has failed"
_PUBLISHING_SECONDS = 1.0
_GAP_SHARE_MAX = 0.75  # A scout that closes less of its gap to the leader would not catch up.
_REREAD_BATCHES_MAX = 256  # More are worth a message.


class Mark(NamedTuple):
    """A batch of a pass. Checkpoints store it as a tuple."""

    number: int  # counted from 0
    digest: int
    cursor: StateDict | None  # the data set's state before the batch


class Scout:
    """Reads the DataLoader within one of Accelerate's loaders, with the seeds of a Trainer's pass.

    Accelerate reads one batch ahead, so a batch is read under the seed of its predecessor."""

    def __init__(self, loader: DataLoader[object], seed: Seed) -> None:
        self.seed = seed
        self.number = -1  # of the latest batch
        self._loader = copy.copy(loader)  # A copy has no journal.
        if loader.batch_sampler is not None and not loader.num_workers:
            vars(self._loader)["collate_fn"] = StreamCollator(loader.collate_fn)
        self._source: Iterator[object] = iter(())
        self._batch: object = None
        self._pipeline = Pipeline()
        self._pipeline.search(**parts_of(loader))
        self._initial = self._state = self._pipeline.state(with_orders=True)

    @property
    def dataset(self) -> Any:
        return self._loader.dataset

    def jump_to(self, mark: Mark) -> bool:
        """Returns whether the mark's cursor leads to its batch. It lacks a shuffle buffer."""
        if not mark.cursor or not is_stream(self.dataset):
            return False
        note_pass(self.dataset, has_cursor=True)
        self.dataset.load_state_dict(mark.cursor)
        with randomness.seeded(*self.seed, 0):
            self._source = iter(self._loader)
        self.number = mark.number - 1
        is_there = self.read_to(mark)
        note_pass(self.dataset, has_cursor=False)
        if not is_there:
            self.number = -1
            self._pipeline.rewind(self._initial)
        return is_there

    def read_to(self, mark: Mark) -> bool:
        """Reads on as far as the mark, and returns whether the batch there is the mark's."""
        if self.number < 0:
            with randomness.seeded(*self.seed, 0):
                self._source = iter(self._loader)
                self._read()
                self._read()
        while self.number < mark.number:
            with randomness.seeded(*self.seed, self.number):
                self._read()
        return digest(self._batch) == mark.digest

    def _read(self) -> None:
        self._batch = next(self._source, None)
        self.number += 1

    def pause(self) -> None:
        """Leaves the data set and the collator as the script has made them, until `batches`."""
        self._state = self._pipeline.state(with_orders=True)
        self._pipeline.rewind(self._initial)

    def batches(self, pipeline: Pipeline) -> Iterator[object]:
        """Yields the latest batch and all later ones, for the loader that has this `pipeline`."""
        pipeline.load(self._state)
        yield self._batch
        yield from self._source


class StreamSeeker:
    """Marks the place of one Trainer's passes, and finds that place in a restarted worker."""

    def __init__(self) -> None:
        self.mark: Mark | None = None  # It is not beyond the running step's first batch.
        self._next_mark: Mark | None = None
        self._scout: Scout | None = None
        self._loader: DataLoader[object] | None = None  # of the running pass, if it can be sought
        self._seed: Seed = ()
        self._next_publishing = 0.0

    def scout_ahead(self, place: tuple[int, ...], make_loader: Callable[[], Any]) -> None:
        """Follows the leader's marks for the training at `place`. Call this before joining."""
        note = _read_note()
        failed = notes.path_of(_FAILED, per_session=True)
        if not note or note["place"] != place or failed.exists():
            return
        with tolerating_errors("the stream's place", "this worker rereads it after joining"):
            loader = make_loader()
            loader.set_epoch(note["epoch"])
            scout = Scout(loader.base_dataloader, note["seed"])
            try:
                has_followed = _follow(scout, Mark(*note["mark"]))
            finally:
                scout.pause()
            if has_followed:
                self._scout = scout
            else:  # The stream depends on state that only a joined worker has.
                failed.touch()

    def begin_pass(self, saved: Any, loader: Any, seed: Seed, skipped: int) -> int:
        """Returns the number of the batch with which the loader's next pass begins.

        `saved` is the mark of the state to load, whose step comes after `skipped` batches."""
        scout = self._scout
        self._scout = self._next_mark = None
        self.mark = Mark(*saved) if saved else None
        self._seed = seed
        self._loader = base = _seekable(loader)
        if not (base is not None and skipped and (journal := journal_of(base))):
            return 0
        if scout and (scout.seed != seed or scout.number > skipped):
            scout = None
        if not scout and self.mark and self.mark.cursor:
            scout = Scout(base, seed)
            is_there = scout.jump_to(self.mark)
            scout.pause()
            scout = scout if is_there else None
        if scout:
            journal.head_start = HeadStart(scout.number, scout.batches, scout.dataset)
        if not scout and skipped > _REREAD_BATCHES_MAX and process.worker().is_following:
            process.worker().warn(
                Cost(
                    "a replacement has not found its place in the stream before joining, and "
                    f"rereads {skipped} batches. The other workers may have to wait for it"
                )
            )
        return scout.number if scout else 0

    def begin_step(self, number: int, batch: object) -> None:
        """Takes the number of a step's first `batch`, once the loader has read the step's last."""
        journal = self._loader is not None and journal_of(self._loader)
        if not journal:
            return
        if self._next_mark and self._next_mark.number == number:
            self.mark = self._next_mark
        elif number > 1 and not (self.mark and self.mark.number == number):
            self.mark = Mark(number, digest(batch), None)
        latest = journal.latest_cursor()  # That of the next step's first batch.
        self._next_mark = Mark(*latest) if latest and latest[0] > 1 and is_data(latest) else None

    def publish(self, place: tuple[int, ...], epoch: int) -> None:
        """Lets replacements find the mark, if their hosts share the run's folder."""
        if not self.mark or time.monotonic() < self._next_publishing:
            return
        self._next_publishing = time.monotonic() + _PUBLISHING_SECONDS
        note = {"place": place, "epoch": epoch, "seed": self._seed, "mark": tuple(self.mark)}
        path = notes.path_of(_NOTE, per_session=True)
        unfinished = path.with_suffix(f".{os.getpid()}")
        with suppress(OSError):  # The step must not wait for the disk, so nothing is synced.
            path.parent.mkdir(exist_ok=True)
            unfinished.write_bytes(ValueWriter(note, "a stream's state").to_bytes())
            unfinished.replace(path)


def _seekable(loader: Any) -> DataLoader[object] | None:
    """Returns the DataLoader within Accelerate's loader of a stream, if a Scout can read that."""
    base = getattr(loader, "base_dataloader", None)
    if type(base) is not DataLoader or base.persistent_workers:
        return None
    return base if isinstance(base.dataset, IterableDataset) else None


def _read_note() -> Any:
    with suppress(OSError, ValueError):
        return from_bytes(notes.path_of(_NOTE, per_session=True).read_bytes(), torch.device("cpu"))
    return None


def _follow(scout: Scout, mark: Mark) -> bool:
    """Gets the scout as near to the leader as it can. Returns False if it finds other batches."""
    if not (scout.jump_to(mark) or scout.read_to(mark)):
        return False
    gap = math.inf
    while (note := _read_note()) and note["seed"] == scout.seed:
        mark = Mark(*note["mark"])
        if not 0 < mark.number - scout.number < gap * _GAP_SHARE_MAX:
            break
        gap = mark.number - scout.number
        if not scout.read_to(mark):
            return False
    return True
