"""Carries over a restart what a script's checkpoint may lack.

The random generators and the script's variables (handover.py) are put back. Modules and schedulers
are only compared, since the script may have its own reasons for their state.

A restart reaches its loop by another path than the run did, and a validation or a loader draws
numbers on the way. So each rank records its generators at the *places* that both paths share: where
a DataLoader begins a pass or makes a batch, and where a model is called. A place is known by the
text of the lines on the stack, which survives an edit elsewhere in the script. A restart that comes
to such a place with the weights of a recorded step takes the states from that record.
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
from teson.torchrun.restart.generators import States
from teson.torchrun.restart.handover import Handover, Moments

_RECENT_STEPS = 32  # A thread may begin to write a checkpoint so many steps after its export.
_STORED_MAX = 8  # for the script's saves, and as many for snapshots


@dataclass
class Record:
    """What a rank had between one update and the next."""

    weights: int  # the digest by which a restart finds this record
    at_load: States  # for a script without a DataLoader, which draws its batches itself
    passes: dict[str, States]  # by place: the start of each loader's latest pass
    # If this is empty, the run has ended with its save, and has not shown how it would go on.
    places: dict[str, States] = field(default_factory=dict)
    censuses: list[census.Census] = field(default_factory=list)  # at the save, and at the next call
    # The last batch before the model's call: its place, and the states around it.
    batch: str = ""
    before_batch: States = field(default_factory=dict)
    after_batch: States = field(default_factory=dict)
    step: int = 0  # the job's
    is_of_snapshot: bool = False


class Continuation:
    """Records each step's generators, stores those of saved steps, and applies them after a load.

    `find_weights` returns a digest of each optimizer's present weights.
    """

    def __init__(self, link: Link, find_weights: Callable[[], list[int]]) -> None:
        self._link = link
        self._find_weights = find_weights
        self._lock = threading.Lock()  # The link's thread stores records too.
        self._step = 0
        self._record = Record(0, {}, {})
        self._recent: dict[int, Record] = {}  # by step
        self._saved_steps: set[int] = set()
        self._stored: dict[int, Record] = {}  # by their weights, oldest first
        self._is_restart = link.verdict == Verdict.PENDING and not link.job.past["was_completed"]
        self._is_compared = False
        self._has_called_model = False
        self._handover = Handover(link)
        self._moments: dict[int, Moments] = {}  # by step, if that step may be saved
        self._unsent: set[int] = set()  # the steps whose moments have changed
        self._found: list[Record] = []  # those with this step's weights, newest last
        link.on_save = self._on_save
        link.on_due_save = self._read_at_save

    def end_step(self, loss: float | None) -> None:
        """Call it before the step is reported, which completes the checkpoint before that step."""
        self._handover.changes.look()
        earlier = self._found[-1].step if self._found else None
        self._handover.restore_at_end(earlier, loss)
        self._found.clear()
        if moments := self._due_moments():
            moments.at_end = self._handover.changes.read()
            moments.loss = loss
            self._store_moments()

    def on_place(self, place: str, inputs: Callable[[], int] = int, is_last: bool = False) -> None:
        """Restores and records the variables. `inputs` returns a digest of the model's inputs.

        After its last step, a framework may have loaded the weights of an earlier one."""
        self._handover.changes.look(place)
        if self._step == 1:
            self._handover.changes.ignore_first_flags()
        earlier = self._find_record()
        for record in self._found if is_last else filter(None, [earlier]):
            self._handover.restore_at(record.step, place, inputs())
        if is_last:
            self._found.clear()
        if self._is_restart and not (earlier or self._step):
            for save in [each for each in self._link.job.past["saves"] if each["complete"]][:1]:
                self._handover.restore_at(save["step"], place, 0, is_presumed=True)
        if (moments := self._due_moments()) and not moments.at_place:
            moments.at_place = self._handover.changes.read()
            moments.place = place
            moments.inputs = inputs()
            self._store_moments()

    def expect_save(self) -> Moments:
        """Tells this rank of a save of the present step, before the controller does."""
        with self._lock:
            return self._moments.setdefault(self._step, Moments(self._link.world_size))

    def on_snapshot(self) -> None:
        self._record.is_of_snapshot = True
        self._on_save(self._step)

    def _due_moments(self) -> Moments | None:
        is_due = self._step in self._saved_steps or self._step in self._moments
        return self.expect_save() if is_due else None

    def _read_at_save(self) -> None:
        if self._step:
            self.expect_save().at_save = self._handover.changes.read()
            self._store_moments()

    def _store_moments(self) -> None:
        self._unsent.add(self._step)
        self._store_if_saved(self._step)

    def on_step(self, step: int, weights: int) -> None:
        """`weights` is 0 if the step has not changed them, so that they do not identify it."""
        self._step = step
        self._record = Record(weights, {}, dict(self._record.passes))
        self._has_called_model = False
        self._note_for_load()
        with self._lock:
            self._recent[step] = self._record
            self._recent.pop(step - _RECENT_STEPS, None)
            self._moments.pop(step - _RECENT_STEPS, None)
        self._store_if_saved(step)

    def on_export(self) -> None:
        self._note_for_load()
        self._read_at_save()
        if self._link.rank == 0:  # Under DDP, the other ranks' buffers are rightly lost.
            self._record.censuses = [census.take_census()]

    def on_load(self) -> None:
        if (earlier := self._find_record()) and earlier.places:
            generators.set_states(earlier.at_load)

    def on_pass(self, loader: Any) -> None:
        place = _place()
        if (earlier := self._find_record()) and earlier.places:
            generators.set_states(earlier.places.get(place) or earlier.passes.get(place, {}))
        states = generators.get_states()
        self._record.places.setdefault(place, states)
        self._record.at_load = {}
        # A restart within this pass needs its order again, but not its other random numbers.
        order = {generators.TORCH: states[generators.TORCH]} if loader.generator is None else {}
        self._record.passes[place] = order

    def before_batch(self, is_first_of_pass: bool) -> str:
        """Returns the place for `after_batch`, or "" if the step's first batch is past."""
        if self._has_called_model or threading.current_thread() is not threading.main_thread():
            return ""
        place = _place()
        earlier = None if is_first_of_pass else self._find_record()  # The first draws the order.
        if earlier and earlier.batch == place:
            generators.set_states(earlier.before_batch)
        # Of several batches for one step, a restart could not tell the last from skipped ones.
        is_only = not is_first_of_pass and self._record.batch != place
        self._record.before_batch = generators.get_states() if is_only else {}
        return place

    def after_batch(self, place: str) -> None:
        if (earlier := self._find_record()) and earlier.batch == place:
            generators.set_states(earlier.after_batch)
        self._record.batch = place
        self._record.after_batch = generators.get_states()

    def on_model(self, inputs: Callable[[], int]) -> None:
        place = _place()
        record = self._record
        if place in record.places:
            return
        if (earlier := self._find_record()) and not self._is_compared:
            self._compare(earlier, place)
        if earlier:
            generators.set_states(earlier.places.get(place, {}))
        self._link.guarded(self.on_place, place, inputs)
        states = record.places[place] = generators.get_states()
        if not self._has_called_model:
            self._has_called_model = True
            # From the other generators, a script may draw after its load, as for a split.
            record.at_load = generators.differing(record.at_load, states)
            if record.censuses and self._step in self._saved_steps:
                record.censuses.append(census.take_census())
        self._store_if_saved(self._step)

    def _note_for_load(self) -> None:
        if not self._record.passes:
            self._record.at_load = generators.get_states()

    def _file(self) -> Path:
        return Path(self._link.job.kept).with_name("random") / f"{self._link.rank}.json"

    def _find_record(self) -> Record | None:
        if not self._is_restart or self._link.verdict != Verdict.PENDING or self._link.is_detached:
            return None
        if not self._stored:
            with muted(), contextlib.suppress(OSError, ValueError):
                records = [Record(**each) for each in json.loads(self._file().read_text())]
                self._stored = {each.weights: each for each in records}
        found = next(filter(None, map(self._stored.get, self._find_weights())), None)
        if found and found not in self._found[-1:]:
            self._found.append(found)
        return found

    def _compare(self, earlier: Record, place: str) -> None:
        self._is_compared = True
        other_draws = generators.differing(earlier.places.get(place, {}), generators.get_states())
        report = messages.Continued(is_redrawn=bool(other_draws))
        self._handover.is_redrawn = report.is_redrawn
        if earlier.censuses:
            gc.collect()
            now = census.take_census()
            report.lost_module = census.lost_module(earlier.censuses, now)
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
                record.step = self._link.job.base + step
                if step in self._unsent:
                    self._unsent.remove(step)
                    self._handover.store(record.step, self._moments[step])
                self._stored.pop(record.weights, None)
                self._stored[record.weights] = record
                stored = self._stored.values()
                alike = [each for each in stored if each.is_of_snapshot == record.is_of_snapshot]
                for oldest in alike[:-_STORED_MAX]:
                    del self._stored[oldest.weights]
                    if oldest.step not in (each.step for each in stored):
                        self._handover.store(oldest.step, None)
                text = json.dumps([vars(each) for each in self._stored.values()])
                self._link.send(messages.Recorded(str(self._file()), text))


@muted()
def _place() -> str:
    frames = traceback.walk_stack(sys._getframe())
    lines = [linecache.getline(frame.f_code.co_filename, line).strip() for frame, line in frames]
    return str(sampling.hash_of(ascii(lines).encode()))
