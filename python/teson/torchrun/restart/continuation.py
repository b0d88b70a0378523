"""Carries over a restart what a script's checkpoint may lack.

The random generators, the best scores and the histories are put back. Modules and schedulers are
only compared, since the script may have its own reasons for their state.

A restart reaches its loop by another path than the run did, and a validation or a loader draws
numbers on the way. So each rank records its generators at the *places* that both paths share: where
a DataLoader begins a pass, and where a model is called. A place is known by the text of the lines
on the stack, which survives an edit elsewhere in the script. A restart that comes to such a place
with the weights of a recorded step takes the states from that record.

Histories are too large to record in every step. They are read at the end of the step after a save,
by when every rank knows of that save, and the restart gets them at the same point. Since no step
may follow, a rank that saves reads them then too, for the restart's first call.
"""

from __future__ import annotations

import contextlib
import gc
import json
import linecache
import sys
import threading
import traceback
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from teson.common.file_events import muted
from teson.torchrun import messages, sampling
from teson.torchrun.link import Link
from teson.torchrun.messages import Verdict
from teson.torchrun.restart import census, generators
from teson.torchrun.restart.best_scores import BestScores, Scores
from teson.torchrun.restart.generators import States
from teson.torchrun.restart.histories import Histories, Stored

_RECENT_STEPS = 32  # A thread may begin to write a checkpoint so many steps after its export.
_STORED_MAX = 8


@dataclass
class Record:
    """What a rank had between one update and the next."""

    weights: int  # the digest by which a restart finds this record
    at_load: States  # for a script without a DataLoader, which draws its batches itself
    passes: dict[str, States]  # by place: the start of each loader's latest pass
    # If this is empty, the run has ended with its save, and has not shown how it would go on.
    places: dict[str, States] = field(default_factory=dict)
    censuses: list[census.Census] = field(default_factory=list)  # at the save, and at the next call
    tensors: dict[str, int] = field(default_factory=dict)  # those that the training has changed
    scores: Scores = field(default_factory=dict)


class Continuation:
    """Records each step's generators, stores those of saved steps, and applies them after a load.

    `find_weights` returns a digest of each optimizer's present weights.
    """

    def __init__(self, link: Link, find_weights: Callable[[], list[int]]) -> None:
        self.best_scores = BestScores()
        self._link = link
        self._find_weights = find_weights
        self._lock = threading.Lock()  # The link's thread stores records too.
        self._step = 0
        self._record = Record(0, {}, {})
        self._recent: dict[int, Record] = {}  # by step
        self._saved_steps: set[int] = set()
        self._stored: dict[int, Record] = {}  # by their weights, oldest first
        self._is_restart = link.verdict == Verdict.PENDING and not link.job.past["was_completed"]
        self._first_tensors: dict[str, int] | None = None
        self._is_compared = False
        self._has_called_model = False
        self._histories = Histories()
        self._unsent: dict[int, str] = {}  # by step: the histories, until that step is saved
        self._due_histories: Stored = {}  # to be restored at the end of this step
        link.on_save = self._on_save
        link.on_due_save = self._read_histories

    def end_step(self) -> None:
        """Call it before the step is reported, which completes the checkpoint before that step."""
        due, self._due_histories = self._due_histories, {}
        self._histories.restore(due)
        if self._step in self._saved_steps or self._step in self._unsent:
            self._read_histories(is_after_step=True)
        elif not self._step:
            self._histories.note()

    def _read_histories(self, is_after_step: bool = False) -> None:
        if self._step:
            found = self._histories.read(only_lasting=not is_after_step)
            with self._lock:
                self._unsent[self._step] = json.dumps([is_after_step, found])
            self._store_if_saved(self._step)

    def _restore_histories(self, earlier: Record) -> None:
        with muted(), contextlib.suppress(OSError):
            is_after_step, found = json.loads(self._file(earlier).read_text())
            if is_after_step:
                self._due_histories = found
            else:
                self._histories.restore(found)

    def on_step(self, step: int, weights: int) -> None:
        """`weights` is 0 if the step has not changed them, so that they do not identify it."""
        self._step = step
        self._record = Record(weights, {}, dict(self._record.passes))
        self._has_called_model = False
        self._note_for_load()
        with self._lock:
            self._recent[step] = self._record
            self._recent.pop(step - _RECENT_STEPS, None)
            self._unsent.pop(step - _RECENT_STEPS, None)
        self._store_if_saved(step)

    def on_export(self) -> None:
        self._note_for_load()
        self._record.scores = self.best_scores.read()
        self._read_histories()
        if self._link.rank == 0:  # Under DDP, the other ranks' buffers are rightly lost.
            self._record.censuses = [census.take_census()]

    def on_load(self) -> None:
        if (earlier := self._find_record()) and earlier.places:
            generators.set_states(earlier.at_load)

    def on_pass(self, loader: Any) -> None:
        place = _place()
        if (earlier := self._find_record()) and earlier.places:
            generators.set_states(earlier.places.get(place) or earlier.passes.get(place, {}))
        if earlier:
            self.best_scores.restore(earlier.scores)
        states = generators.get_states()
        self._record.places.setdefault(place, states)
        self._record.at_load = {}
        # A restart within this pass needs its order again, but not its other random numbers.
        order = {generators.TORCH: states[generators.TORCH]} if loader.generator is None else {}
        self._record.passes[place] = order

    def on_model(self) -> None:
        place = _place()
        record = self._record
        if place in record.places:
            return
        if (earlier := self._find_record()) and not self._is_compared:
            self._compare(earlier, place)
            self._restore_histories(earlier)
        if earlier:
            generators.set_states(earlier.places.get(place, {}))
            self.best_scores.restore(earlier.scores)
        record.scores = self.best_scores.read()
        states = record.places[place] = generators.get_states()
        if not self._has_called_model:
            self._has_called_model = True
            if not self._step:
                self._histories.note()
            # From the other generators, a script may draw after its load, as for a split.
            record.at_load = generators.differing(record.at_load, states)
            if record.censuses and self._step in self._saved_steps:
                record.censuses.append(census.take_census())
            if self._first_tensors is None and self._link.rank == 0:
                self._first_tensors = census.tensors_in_variables()
            elif record.censuses and self._first_tensors:
                now = census.tensors_in_variables()
                first = self._first_tensors
                record.tensors = {x: now[x] for x in now if first.get(x, now[x]) != now[x]}
        self._store_if_saved(self._step)

    def _note_for_load(self) -> None:
        if not self._record.passes:
            self._record.at_load = generators.get_states()

    def _file(self, record: Record | None = None) -> Path:
        """Returns the file of this rank's records, or that of one record's histories."""
        name = f"{self._link.rank}-{record.weights}" if record else self._link.rank
        return Path(self._link.job.kept).with_name("random") / f"{name}.json"

    def _find_record(self) -> Record | None:
        if not self._is_restart or self._link.verdict != Verdict.PENDING or self._link.is_detached:
            return None
        if not self._stored:
            with muted(), contextlib.suppress(OSError, ValueError):
                records = [Record(**each) for each in json.loads(self._file().read_text())]
                self._stored = {each.weights: each for each in records}
        return next(filter(None, map(self._stored.get, self._find_weights())), None)

    def _compare(self, earlier: Record, place: str) -> None:
        self._is_compared = True
        other_draws = generators.differing(earlier.places.get(place, {}), generators.get_states())
        report = messages.Continued(is_redrawn=bool(other_draws))
        if earlier.censuses:
            gc.collect()
            now = census.take_census()
            report.lost_module = census.lost_module(earlier.censuses, now)
            for name, digest in census.tensors_in_variables().items():
                if earlier.tensors.get(name, digest) != digest:
                    report.lost_module = report.lost_module or f"the variable {name}"
            report.has_lost_schedule = now["schedule"] < earlier.censuses[-1]["schedule"]
        self._link.send(report)

    def _on_save(self, step: int) -> None:
        self._saved_steps.add(step)
        self._store_if_saved(step)

    def _store_if_saved(self, step: int) -> None:
        """The node writes the file, since the run folder may stall."""
        with self._lock:
            record = self._recent.get(step)
            if step in self._saved_steps and record and record.weights:
                if histories := self._unsent.pop(step, ""):
                    self._link.send(messages.Recorded(str(self._file(record)), histories))
                self._stored.pop(record.weights, None)
                self._stored[record.weights] = record
                if len(self._stored) > _STORED_MAX:
                    oldest = self._stored.pop(next(iter(self._stored)))
                    self._link.send(messages.Recorded(str(self._file(oldest)), ""))
                text = json.dumps([vars(each) for each in self._stored.values()])
                self._link.send(messages.Recorded(str(self._file()), text))


@muted()
def _place() -> str:
    frames = traceback.walk_stack(sys._getframe())
    lines = [linecache.getline(frame.f_code.co_filename, line).strip() for frame, line in frames]
    return str(sampling.hash_of(ascii(lines).encode()))
