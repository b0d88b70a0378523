"""Journals every DataLoader, for Trainers and hand-written loops alike.

Journaling changes no batch. It notes how each pass over a loader began and how far it has got, so
that a restarted worker can repeat the running pass without the earlier ones.
"""

from __future__ import annotations

import collections
import itertools
import weakref
from collections.abc import Container, Iterator
from typing import Any, Callable

from teson.launch.runtime import randomness
from teson.launch.state.values import digest, is_data

from .persistent_workers import WorkerProbe
from .pipeline import Pipeline
from .tape import Tape, TapedIterator

Saved = dict[str, Any]
journals: weakref.WeakValueDictionary[str, LoaderJournal] = weakref.WeakValueDictionary()
_made: collections.Counter[str] = collections.Counter()


def journal_of(loader: Any) -> LoaderJournal | None:
    """Returns the loader's journal, unless it is a copy or was made in an item."""
    journal = getattr(loader, "__dict__", {}).get("_teson_journal")
    return journal if journal and journal.loader() is loader else None


class LoaderPass(TapedIterator):
    """What `iter(loader)` returns. The first call on its tape is that `iter`."""

    def __init__(self, journal: LoaderJournal, number: int, saved: Saved | None) -> None:
        self.journal, self.number, self.loader = journal, number, journal.loader()
        self.tape, self._seeking = Tape(journal.pipeline), iter(())
        journal.search()
        if saved:
            self.tape.follow(saved["tape"])
            journal.restart_workers(saved["workers"])
            journal.pipeline.rewind(saved["pipeline"])
        self.notes = saved or {"pipeline": journal.pipeline.state(with_orders=True), "cursor": None}
        self.source = self.tape.call(journal.start)
        self.notes = self.notes | {"workers": journal.worker_states}
        self._stateful = journal.stateful_source()

    def __len__(self) -> int:
        return len(self.loader)

    def fetch(self) -> Any:
        if self.tape.calls <= self.tape.recorded_calls:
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

    def _seek(self, calls: int, cursor: Any, expected: int) -> Iterator[Any]:
        yield from itertools.repeat(None, calls - 2)
        # A `state_dict` may leave something out, as `datasets` does a shuffle buffer.
        for state, first in ((cursor, calls), ({}, 2)):
            try:
                self._restart(state)
            except StopIteration:  # torchdata counts twice what it has skipped of a stream.
                self.loader.next_iter_state = None
                continue
            for call in range(first, calls + 1):
                self.tape.prepare(call)
                batch = next(self.source, None)
            if digest(batch) == expected:
                break
        if self._stateful is not self.loader:
            self._stateful.load_state_dict({})  # Otherwise every later pass would begin there.
        yield batch

    def _restart(self, cursor: Any) -> None:
        journal, workers = self.journal, self.notes["workers"]
        self._stateful.load_state_dict(cursor)
        journal.restart_workers(None if cursor else workers)
        journal.pipeline.rewind(self.notes["pipeline"])
        self.tape.prepare(1)
        self.source = journal.start_as_at_first() if cursor and workers else journal.start()


class LoaderJournal:
    """A loader is known by the place in the script's loops at which it was made."""

    def __init__(self, loader: Any, iterate: Callable[[Any], Any], place: tuple[int, ...]) -> None:
        """`iterate` is the loader's original `__iter__`."""
        kind = f"{place} {type(loader.dataset).__name__} {loader.batch_size}"
        _made[kind] += 1
        self.key, self.iterations = f"{kind} {_made[kind]}", place[:-1]  # those that enclose it
        journals[self.key] = vars(loader)["_teson_journal"] = self
        self.loader: Callable[[], Any] = weakref.ref(loader)
        self.pipeline, self.is_kept = Pipeline(), False
        self.worker_states: list[bytes] | None = None  # at the start of the latest pass
        self._iterate, self._count = iterate, 0
        self._passes: weakref.WeakValueDictionary[int, LoaderPass] = weakref.WeakValueDictionary()
        self._latest: tuple[Tape, Saved] | None = None
        # A generator that held a pass of a kept loader starts anew in a restarted worker. Its
        # `iter` must continue that pass, which is here, or else the loader's `state_dict` for it.
        self._interrupted: LoaderPass | None = None
        self._interrupted_state: Saved | None = None
        self._probes = weakref.WeakKeyDictionary[Any, WorkerProbe]()  # by the loader's iterator
        self._first_random: randomness.State | None = None  # from which the workers got seeds

    def __reduce__(self) -> Any:
        return bool, ()  # A pickled loader has no journal.

    def parts(self) -> dict[str, Any]:
        """Returns the objects in which the loader has state."""
        names = "dataset", "collate_fn", "generator", "sampler", "batch_sampler"
        return {name: getattr(self.loader(), name) for name in names}

    def search(self) -> None:
        """Finds the state in the loader's parts, which the script may have replaced."""
        self.pipeline.search(**self.parts())

    def stateful_source(self) -> Any:
        """Returns the loader or its data set, if its `state_dict` tells how far a pass has got.
        It lacks the random state of loader workers, so with those the script must vouch for it."""
        loader = self.loader()
        if hasattr(loader, "load_state_dict"):
            return loader if self.is_kept or not loader.num_workers else None
        is_stream = type(loader.dataset).__module__ == "datasets.iterable_dataset"
        return loader.dataset if is_stream and not loader.num_workers else None

    def _is_seekable(self) -> bool:
        return getattr(self.loader().dataset, "_teson_is_seekable", False)

    def start(self, states: list[bytes] | None = None) -> Any:
        """Returns the loader's own iterator. New persistent workers get `states`."""
        loader = self.loader()
        if not loader.persistent_workers:
            return self._iterate(loader)
        if loader._iterator is not None:  # It has no probe if `state_dict` has made it.
            probe, iterator = self._probes.get(loader._iterator), self._iterate(loader)
            self.worker_states = probe.collect() if probe else None
            return iterator
        self._first_random, self.worker_states = randomness.get_state(), None
        initialize, probe = loader.worker_init_fn, WorkerProbe(loader, states)
        loader.worker_init_fn = probe
        try:
            self._probes[iterator := self._iterate(loader)] = probe
            return iterator
        finally:
            loader.worker_init_fn = initialize

    def restart_workers(self, states: list[bytes] | None) -> None:
        """Makes the next pass begin with new workers, which have `states` if any are given."""
        self.loader()._iterator = None
        if states:
            self.start_as_at_first(states)

    def start_as_at_first(self, states: list[bytes] | None = None) -> Any:
        """Starts persistent workers with their first seeds, since a later pass draws none."""
        with randomness.seeded():
            randomness.set_state(self._first_random or randomness.get_state())
            return self.start(states)

    def begin_pass(self, place: tuple[int, ...], goal: Saved | None) -> LoaderPass:
        """Begins the next pass, as it was recorded if the journal that is the `goal` has it."""
        if (continued := self._take_interrupted()) is not None:
            return continued
        self._count += 1
        self._first_random = goal["first_random"] if goal else self._first_random
        opened = self._open(self._count, goal["passes"].get(self._count) if goal else None)
        opened.notes.setdefault("place", place)
        return opened

    def _take_interrupted(self) -> LoaderPass | None:
        found, state = self._interrupted, self._interrupted_state
        self._interrupted = self._interrupted_state = None
        if state:
            self.loader().load_state_dict(state)
            pipeline = self.pipeline.state()
            with randomness.seeded():  # The pass has drawn its seeds before the restart.
                found = self._open(self._count, None)
            self.pipeline.load(pipeline)
            found.tape.is_repeatable = False  # It lacks the earlier calls.
        return found

    def _open(self, number: int, saved: Saved | None) -> LoaderPass:
        opened = self._passes[number] = LoaderPass(self, number, saved)
        if number == self._count:
            self._latest = opened.tape, opened.notes
        return opened

    def save(self) -> Saved:
        """Returns the pipeline's state, the open passes and the latest one."""
        self.search()
        passes = {number: (each.tape, each.notes) for number, each in self._passes.items()}
        has_state = self.is_kept and self._count in passes
        open_ = sorted(number for number, (tape, _) in passes.items() if tape.is_repeatable)
        passes |= {self._count: self._latest} if self._latest else {}
        for _, notes in passes.values():
            notes["cursor"] = notes["cursor"] if is_data(notes["cursor"]) else None
        return {
            "settings": self.pipeline.settings(),
            "count": self._count,
            "open": open_,
            "passes": {
                n: x | {"tape": t.save()} for n, (t, x) in passes.items() if t.is_repeatable
            },
            "pipeline": self.pipeline.state(with_orders=True),
            "first_random": self._first_random,
            "kept": self.loader().state_dict() if has_state else self._interrupted_state,
        }

    def restore(self, saved: Saved, goal: Saved, reads_kept_state: bool) -> None:
        """Moves on to where the loader was `saved`, on the way to the `goal`. Kept state is loaded
        only later, so a loader that `reads_kept_state` repeats no batch that it need not."""
        count = saved["count"]
        if self._count > count or self._is_seekable():
            return
        self.search()
        if count > self._count:
            self._count, self._latest = count, None
        self._first_random = goal["first_random"]
        for number, held in sorted(self._match(saved).items()):
            self.resume(number, saved, goal, held)
        is_behind = not (self._latest and self._latest[0].recorded_calls)
        if not saved["kept"]:
            self._interrupted = self._interrupted_state = None
        if is_behind and saved["kept"] and count == goal["count"]:
            if reads_kept_state or count not in saved["passes"]:
                self._interrupted_state = saved["kept"]
            elif (held := self.resume(count, saved, goal, None)).notes.get("is_midway", True):
                self._interrupted = held
        elif is_behind and self.loader().persistent_workers and count + 1 not in goal["passes"]:
            if count in saved["passes"]:  # Only that pass can tell how it has left the workers.
                self.resume(count, saved, goal, None)
        self.pipeline.load(saved["pipeline"])

    def differences(self, saved: Saved, named: Container[int]) -> list[str]:
        """Returns what `restore` has left different, except for the `named` passes."""
        if self._count != saved["count"] or self.is_kept or self._is_seekable():
            return []
        self.search()
        settings = self.pipeline.settings()
        found = [f"DataLoader.{k}" for k, v in saved["settings"].items() if settings.get(k) != v]
        lost = (n for n in saved["open"] if n not in self._passes and n not in named)
        return found + ["iter(DataLoader)"] * any(saved["passes"][n].get("is_midway") for n in lost)

    def _match(self, saved: Saved) -> dict[int, LoaderPass]:
        """Pairs the saved open passes with those that the script holds here. Having skipped some,
        this worker has numbered them differently, or holds one that the others have replaced."""
        own, matched = dict(self._passes), dict[int, LoaderPass]()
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

    def resume(self, number: int, saved: Saved, goal: Saved, held: LoaderPass | None) -> LoaderPass:
        """Returns pass `number` as far as it was `saved`, in the object `held` if there is one."""
        tape = saved["passes"][number]["tape"]
        if held is None or held.number != number or not held.tape.recorded_calls:
            opened = self._open(number, goal["passes"].get(number) or saved["passes"][number])
            held = self._passes[number] = opened if held is None else held
            held.__dict__ = vars(opened)
        held.tape.follow(tape)
        if tape["calls"] == held.tape.recorded_calls:
            held.skip_unread()
        held.advance(tape["calls"])
        return held
