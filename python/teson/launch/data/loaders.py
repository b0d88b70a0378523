"""Journals every DataLoader, for Trainers and hand-written loops alike.

A *pass* is one iteration over a loader, usually an epoch. A loader's *journal* notes how each pass
began and how far it has got, so that a restarted worker can repeat the running pass without the
earlier ones. Journaling changes no batch.

A *cursor* is the `state_dict` of a loader or stream that can seek. The *goal* is the saved journal
at the step that a restarted worker is heading for. On its way there, the worker also restores the
journals that were saved as each enclosing loop began.
"""

from __future__ import annotations

import collections
import functools
import itertools
import weakref
from collections.abc import Callable, Container, Iterator
from contextlib import AbstractContextManager, nullcontext
from typing import Any, NamedTuple

from torch.utils.data import DataLoader, IterableDataset

from teson.launch import NamedObjects, StateDict
from teson.launch.compat import Original
from teson.launch.runtime import randomness
from teson.launch.state.values import digest, is_data
from teson.launch.state.variables import is_user_object

from .pipeline import Pipeline
from .schedules import DataSchedule
from .starter import PassStarter
from .streams import note_pass
from .tape import Tape, TapedIterator

journals = weakref.WeakValueDictionary[str, "LoaderJournal"]()
_made = collections.Counter[str]()


def journal_of(loader: DataLoader[object]) -> LoaderJournal | None:
    """Returns the loader's journal, or None if the loader is a copy or was made in an item."""
    journal = getattr(loader, "__dict__", {}).get("_teson_journal")
    return journal if journal and journal.loader() is loader else None


def parts_of(loader: DataLoader[object]) -> NamedObjects:
    """Returns the objects in which a loader has state."""
    names = "dataset", "collate_fn", "generator", "sampler", "batch_sampler"
    parts = {name: getattr(loader, name) for name in names}
    return {name: getattr(part, "_teson_part", part) for name, part in parts.items()}


def _without_collator(tape: StateDict) -> StateDict:
    """Leaves the collator's settings out of the saved tape of a Trainer's loader.

    The restart has restored them already. The tape may also be that of an earlier restart, which
    skipped fewer batches, so that its calls are not this worker's."""
    entries = {}
    for call, (drawn, state) in tape["entries"].items():
        others = {path: each for path, each in state.items() if not path.startswith("collate_fn")}
        entries[call] = drawn, others
    return tape | {"entries": entries}


class _PassRecord(NamedTuple):
    """What a journal saves of a pass. Unlike the pass, it keeps no loader workers alive."""

    tape: Tape
    notes: StateDict


class HeadStart(NamedTuple):
    """A pass that another iterator has read in part (see seeking.py)."""

    first: int  # the number of the first of the `batches`
    batches: Callable[[Pipeline], Iterator[object]]
    dataset: object  # That iterator's data set may be a copy of the loader's.


class LoaderPass(TapedIterator):
    """What `iter(loader)` returns. The first call on its tape is that `iter`."""

    def __init__(self, journal: LoaderJournal, number: int, saved: StateDict | None) -> None:
        """Begins pass `number`, counted from 1. A `saved` pass begins with its recorded state."""
        self.journal = journal
        self.number = number
        self.loader = journal.loader()
        self.tape = Tape(journal.pipeline)
        self._seeking: Iterator[object] = iter(())
        self._has_begun = number == 1 and journal.starter.has_begun_early()
        journal.search()
        if saved:
            self.tape.follow(saved["tape"])
        if saved and not self._has_begun:
            journal.starter.restart_workers(saved["workers"])
            journal.pipeline.rewind(saved["pipeline"])

        # The notes go into checkpoints, so their keys are a stored format.
        self.notes = saved or {"pipeline": journal.pipeline.state(with_orders=True), "cursor": None}
        head_start = journal.head_start
        journal.head_start = None
        self._stateful = journal.starter.stateful_source()
        if head_start:
            self.source = self.tape.call(lambda: head_start.batches(journal.pipeline))
            self.tape.calls += head_start.first
            self._stateful = None if self._stateful is None else head_start.dataset
        else:
            self.source = self.tape.call(journal.starter.start)
        self.notes = self.notes | {"workers": journal.starter.worker_states}

    def __len__(self) -> int:
        return len(self.loader)

    def __next__(self) -> object:
        # A dealt pass yields hundreds of batches in a step, and loads none of them.
        if getattr(self.source, "is_skimmed", False):
            return self.tape.skim(self.fetch)
        with self._following_schedule():
            return self.tape.call(self.fetch)

    def _following_schedule(self) -> AbstractContextManager[None]:
        schedule = self.journal.schedule
        has_workers = self.loader.num_workers > 0
        # A dealt pass loads its batches later, when a restarted worker has the saved state.
        if schedule is None or (not has_workers and getattr(self.source, "has_dealt", False)):
            return nullcontext()
        log = self.notes.setdefault("schedule", {})
        call = self.tape.calls + 1
        if call <= self.tape.recorded_calls:
            return schedule.replaying(log, call)
        return schedule.recording(log, call, is_first=call == 2, has_workers=has_workers)

    def fetch(self) -> object:
        """Returns the next batch. For a batch not yet recorded, also notes the preceding cursor."""
        if self.tape.calls <= self.tape.recorded_calls:
            # `self` marks the end of the seeking, since a skipped batch is None.
            batch = next(self._seeking, self)
            return next(self.source) if batch is self else batch

        cursor = None if self._stateful is None else self._stateful.state_dict()
        self._seeking = iter(())
        self.notes.update(cursor=None, is_midway=False)  # in case it ends here
        batch = next(self.source)
        self.notes.update(cursor=cursor and (cursor, digest(batch)), is_midway=True)
        return batch

    def skip_unread(self) -> None:
        """Promises that the recorded batches before the last are discarded, and so may be None."""
        if self.notes["cursor"] and self._stateful is not None and self.tape.calls == 1:
            self._seeking = self._seek(self.tape.recorded_calls, *self.notes["cursor"])

    def _seek(self, calls: int, cursor: StateDict, expected: int) -> Iterator[object]:
        """Yields None for each skipped batch, and then the last recorded batch.

        The loader jumps to `cursor`. If the batch there lacks the `expected` digest, the pass is
        read from its start instead."""
        # Of the calls, the first was `iter`, and the last one is made below.
        yield from itertools.repeat(None, calls - 2)
        # A `state_dict` may leave something out, as `datasets` does a shuffle buffer.
        for state, first in ((cursor, calls), ({}, 2)):
            try:
                self._restart(state)
            except StopIteration:  # torchdata counts twice what it has skipped of a stream.
                self.journal.starter.unprime()
                continue
            for call in range(first, calls + 1):
                self.tape.prepare(call)
                batch = next(self.source, None)
            if digest(batch) == expected:
                break
        if self._stateful is not self.loader:
            note_pass(self._stateful, False)  # The script may also read it without a loader.
        yield batch

    def _restart(self, cursor: StateDict) -> None:
        """Opens this pass again at `cursor`, or at its start if that is empty."""
        starter = self.journal.starter
        workers = self.notes["workers"]
        starter.load_cursor(cursor)
        starter.restart_workers(None if cursor else workers)
        self.journal.pipeline.rewind(self.notes["pipeline"])
        self.tape.prepare(1)
        # In these cases, the recorded `iter` found its workers running, and drew no seeds.
        if self._has_begun or (cursor and workers):
            self.source = starter.start_as_at_first()
        else:
            self.source = starter.start()


class LoaderJournal:
    """Records the passes over one loader, and restores them in another process.

    The journal's `key` is equal on all workers. The key names the loop position at which the
    loader was made, since a restarted worker never makes the loaders of skipped iterations."""

    def __init__(
        self, loader: DataLoader[object], iterate: Original, place: tuple[int, ...]
    ) -> None:
        """`iterate` is the loader's original `__iter__`."""
        kind = f"{place} {type(loader.dataset).__name__} {loader.batch_size}"
        _made[kind] += 1
        self.key = f"{kind} {_made[kind]}"
        self.iterations = place[:-1]  # the loop iterations in which the loader was made
        journals[self.key] = vars(loader)["_teson_journal"] = self
        self.loader: Callable[[], Any] = weakref.ref(loader)
        self.pipeline = Pipeline()
        self.starter = PassStarter(self.loader, iterate)
        self.head_start: HeadStart | None = None  # for the next pass
        self.count = 0  # the number of passes that have begun
        # A pass is open for as long as the script holds its iterator.
        self._passes = weakref.WeakValueDictionary[int, LoaderPass]()
        self._latest: _PassRecord | None = None
        # A generator that held a pass of a kept loader starts anew in a restarted worker, and its
        # `iter` must continue that pass. Until then, this is the saved journal.
        self._interrupted: StateDict | None = None
        self._may_reread = True

    def __reduce__(self) -> Any:
        return bool, ()  # A pickled loader has no journal.

    def parts(self) -> NamedObjects:
        return parts_of(self.loader())

    def latest_cursor(self) -> tuple[int, int, StateDict] | None:
        """Returns the number and digest of the last batch that was read, and its cursor."""
        if not (self._latest and self._latest.notes["cursor"]):
            return None
        cursor, found = self._latest.notes["cursor"]
        return self._latest.tape.calls - 2, found, cursor  # The first call was `iter`.

    def search(self) -> None:
        """Finds the state in the loader's parts, which the script may have replaced."""
        own = {"loader": self.loader()} if is_user_object(self.loader()) else {}
        self.pipeline.search(**self.parts(), **own)

    @functools.cached_property
    def schedule(self) -> DataSchedule | None:
        """A stream's numbers are in the `pipeline`, and a Trainer restores its data set itself."""
        dataset = self.loader().dataset
        if isinstance(dataset, IterableDataset) or hasattr(type(dataset), "_teson_parts"):
            return None
        return None if self.loader().persistent_workers else DataSchedule(dataset)

    def _is_seekable(self) -> bool:
        """Whether each batch follows from its indices alone, so that nothing needs restoring."""
        return getattr(self.loader().dataset, "_teson_is_seekable", False)

    def begin_pass(self, place: tuple[int, ...], goal: StateDict | None) -> LoaderPass:
        """Implements `iter(loader)` at a `place` in the script's loops.

        If the `goal` has recorded this pass, the pass begins with its recorded state."""
        if saved := self._interrupted:
            self._interrupted = None
            continued = self._continue(saved, goal or saved)
            if continued.notes.get("is_midway", True):
                continued.notes.setdefault("place", place)
                return continued

        self.count += 1
        recorded = None
        if goal:
            self.starter.first_random = goal["first_random"]
            recorded = goal["passes"].get(self.count)
        if recorded and self._is_seekable():
            recorded = recorded | {"tape": _without_collator(recorded["tape"])}
        opened = self._open(self.count, recorded)
        opened.notes.setdefault("place", place)
        return opened

    def _continue(self, saved: StateDict, goal: StateDict) -> LoaderPass:
        """Reopens the interrupted pass where it was `saved`.

        The pass drew its seeds before the restart, so this leaves all random state as it is."""
        self.search()
        state = self.pipeline.state(with_orders=True)
        with randomness.seeded():
            if self._may_reread and self.count in saved["passes"]:
                found = self.resume(self.count, saved, goal, None)
            else:
                self.starter.load_cursor(saved["kept"])
                found = self._open(self.count, None)
                found.tape.is_repeatable = False  # It lacks the earlier calls.
        self.pipeline.load(state)
        return found

    def _open(self, number: int, saved: StateDict | None) -> LoaderPass:
        opened = self._passes[number] = LoaderPass(self, number, saved)
        if number == self.count:
            self._latest = _PassRecord(opened.tape, opened.notes)
        return opened

    def save(self) -> StateDict:
        """Returns the pipeline's state, the open passes and the latest pass."""
        self.search()
        if self._interrupted:
            return self._interrupted | {"pipeline": self.pipeline.state(with_orders=True)}

        passes = {number: (each.tape, each.notes) for number, each in self._passes.items()}
        is_open = self.count in passes
        open_ = sorted(number for number, (tape, _) in passes.items() if tape.is_repeatable)
        if self._latest:
            passes[self.count] = self._latest
        for _, notes in passes.values():
            if not is_data(notes["cursor"]):
                notes["cursor"] = None

        return {
            "count": self.count,
            "is_primed": self.starter.is_primed(),
            "open": open_,
            "passes": {
                number: notes | {"tape": tape.save()}
                for number, (tape, notes) in passes.items()
                if tape.is_repeatable
            },
            "pipeline": self.pipeline.state(with_orders=True),
            "first_random": self.starter.first_random,
            "kept": self.loader().state_dict() if self.starter.is_kept and is_open else None,
        }

    def restore(self, saved: StateDict, goal: StateDict, reads_kept_state: bool) -> None:
        """Advances the loader to where it was `saved`, on the way to the `goal`.

        A loader that `reads_kept_state` may also change that state, so it must not read any batch
        again after the state has been loaded."""
        if self.count > (count := saved["count"]):
            return
        self.search()
        if self._is_seekable():  # A subclass of the script's may still count its epochs.
            own = {path: x for path, x in saved["pipeline"].items() if path.startswith("loader.")}
            self.pipeline.load(own)
            return
        if count > self.count:
            if self.count + 1 not in saved["open"] and not saved.get("is_primed", True):
                self.starter.unprime()  # The loader was primed for a pass that this worker skips.
            self.count = count
            self._latest = None
        self.starter.first_random = goal["first_random"]
        for number, held in sorted(self._match(saved).items()):
            self.resume(number, saved, goal, held)

        # The latest pass has not been repeated if the script holds no iterator for it here.
        is_behind = not (self._latest and self._latest.tape.recorded_calls)
        self._interrupted = None
        self._may_reread = not reads_kept_state
        if is_behind and saved["kept"] and count == goal["count"]:
            self._interrupted = saved
        elif is_behind and self.loader().persistent_workers and count + 1 not in goal["passes"]:
            if count in saved["passes"]:  # Only that pass can tell how it has left the workers.
                self.resume(count, saved, goal, None)
        self.pipeline.load(saved["pipeline"])

    def differences(self, saved: StateDict, named: Container[int]) -> list[str]:
        """Returns a name for a warning if `restore` has lost an unfinished pass.

        The `named` passes are held by variables, which the caller reports itself."""
        if self.count != saved["count"] or self.starter.is_kept or self._is_seekable():
            return []
        lost = (n for n in saved["open"] if n not in self._passes and n not in named)
        if any(saved["passes"][number].get("is_midway") for number in lost):
            return ["iter(DataLoader)"]
        return []

    def _match(self, saved: StateDict) -> dict[int, LoaderPass]:
        """Returns the passes that the script holds here, by the numbers of the saved open passes.

        The numbers may differ: a restarted worker has skipped some passes, and may still hold a
        pass that the other workers have replaced."""
        own = dict(self._passes)
        matched = dict[int, LoaderPass]()
        # The most reliable rule has the first choice.
        rules: list[Callable[[int, LoaderPass], object]] = [
            lambda number, held: held.tape.recorded_calls and held.number == number,
            lambda number, held: held.notes["place"] == saved["passes"][number]["place"],
            lambda number, held: held.number <= number,
        ]
        for fits, number in itertools.product(rules, reversed(saved["open"])):
            found = [key for key, held in own.items() if fits(number, held)]
            if found and number not in matched:
                matched[number] = own.pop(max(found))
        self._passes = weakref.WeakValueDictionary(own | matched)
        return matched

    def resume(
        self, number: int, saved: StateDict, goal: StateDict, held: LoaderPass | None
    ) -> LoaderPass:
        """Returns pass `number` as far as it was `saved`, in the object `held` if there is one."""
        tape = saved["passes"][number]["tape"]
        if held is None or held.number != number or not held.tape.recorded_calls:
            opened = self._open(number, goal["passes"].get(number) or saved["passes"][number])
            if held is None:
                held = opened
            self._passes[number] = held
            # The script refers to `held`, so that very object must become the new pass.
            held.__dict__ = vars(opened)
        held.tape.follow(tape)
        if tape["calls"] == held.tape.recorded_calls:
            held.skip_unread()
        held.advance(tape["calls"])
        return held
