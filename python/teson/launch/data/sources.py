"""Finds, saves and restores a script's loaders, iterators and random number generators.

The script need not pass these to `job.keep`. An iterator cannot be serialized, so a restarted
worker advances its own iterator by the saved number of calls (tape.py), and checks the last value.
"""

from __future__ import annotations

import inspect
import itertools
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any

import torch
from torch.utils.data import DataLoader

from teson.launch import NamedObjects, StateDict
from teson.launch.runtime import randomness
from teson.launch.runtime.call_site import is_internal
from teson.launch.state.registry import GENERATORS, StateRegistry, load_state, state_of
from teson.launch.state.values import stamp
from teson.launch.state.variables import Variable, is_user_object, uses_of, walk

from .loaders import LoaderJournal, LoaderPass, journals
from .tape import Tape, TapedIterator

_VARIABLES_MAX = 4000
_USES_MAX = 400
_OBSERVED_CALLS_MAX = 64  # between two calls of the job
# Returns the number of rounds so far, and the script's place in its loops.
Progress = Callable[[], tuple[int, tuple[int, ...]]]
RandomState = tuple[randomness.State, StateDict]  # the global generators, and the script's own


class _Generators(NamedObjects):
    """Random number generators by path."""

    def state(self) -> StateDict:
        return {path: state_of(each) for path, each in self.items()}

    def load(self, state: StateDict) -> None:
        for path in state.keys() & self:
            if type(state_of(self[path])) is type(state[path]):  # The loop may have replaced it.
                load_state(self[path], state[path])


class _FoundIterator(TapedIterator):
    """A generator or another iterator in one of the script's variables."""

    _running = 0  # the number of nested `__next__` calls of these iterators

    def __init__(self, source: Iterator[Any], tape: Tape, progress: Progress) -> None:
        super().__init__(source, tape)
        self.depth = 0  # Iterators of a lower depth call this one.
        self._progress = progress
        self._last_progress = progress()
        self._calls_at_progress = 0
        self.last_stamp: Callable[[], int] = lambda: 0  # a digest of the latest value

    def __next__(self) -> object:
        before = self._progress()
        if before != self._last_progress:
            self._last_progress = before
            self._calls_at_progress = self.tape.calls
        # Observing each call would be too slow for an iterator over single tokens.
        is_observed = self.tape.calls - self._calls_at_progress < _OBSERVED_CALLS_MAX

        self.depth = max(self.depth, self._running)
        _FoundIterator._running += 1
        try:
            call = self.tape.call if is_observed else self.tape.skim
            value = call(self.fetch)
        finally:
            _FoundIterator._running -= 1
        self.tape.is_repeatable &= self._progress() == before  # A generator must not call the job.

        # The script may change a batch in place, so a batch is hashed at once. A single token out
        # of thousands is unlikely to change, and is hashed only when needed.
        if is_observed:
            self.last_stamp = partial(int, stamp(value))
        else:
            self.last_stamp = partial(stamp, value)
        return value


class DataSources:
    """All loaders, and the iterators and random number generators around the script's loops."""

    def __init__(self, registry: StateRegistry, progress: Progress) -> None:
        self._registry = registry
        self._progress = progress
        self._generators = _Generators()
        self._temporaries: frozenset[str] = frozenset()  # names that the latest loop assigns
        self._goal: StateDict = {}  # the journals at the position that this worker seeks

    def seek(self, saved: StateDict | None) -> None:
        """Sets the saved state that this worker is replaying towards. None ends the replay."""
        self._goal = saved["loaders"] if saved else {}

    def begin_pass(self, journal: LoaderJournal) -> LoaderPass:
        """Implements `iter(loader)`."""
        return journal.begin_pass(self._progress()[1], self._goal.get(journal.key))

    def adopt(
        self, roots: list[Variable], temporaries: frozenset[str], iterable: Iterable[Any]
    ) -> Iterable[Any]:
        """Replaces the iterators in `roots` by recording ones, as a loop begins.

        `temporaries` are the variables that the loop always assigns before it reads them. Returns
        `iterable`, or its replacement if it is one of those iterators."""
        taped: dict[int, Any] = {}
        self._temporaries = temporaries
        for variable in self._search(roots):
            value = variable.value
            if variable.owner is not None and self._is_untaped_iterator(value):
                new = _FoundIterator(value, Tape(self._generators), self._progress)
                variable.assign(taped.setdefault(id(value), new))
        return taped.get(id(iterable), iterable)  # type: ignore[no-any-return]

    def _search(self, roots: list[Variable]) -> list[Variable]:
        """Returns the variables that `roots` lead to, and notes the random number generators."""

        def opens(value: object) -> bool:  # An iterator's own iterators advance with it.
            return is_user_object(value) and not hasattr(type(value), "__next__")

        # The registry and the journals restore these objects themselves.
        kept = [x for x in self._registry.objects.values() if not isinstance(x, torch.nn.Module)]
        parts = [part for each in _journals() for part in each.parts().values()]
        excluded = (id(each) for each in kept + parts if type(each) not in GENERATORS)
        found = list(walk(roots, _VARIABLES_MAX, opens, excluded))

        self._generators.clear()
        self._generators |= {v.path: v.value for v in found if type(v.value) in GENERATORS}
        for index, module in enumerate(self._registry.modules()):
            for name, each in vars(module).items():
                if type(each) in GENERATORS:
                    self._generators[f"module {index}.{name}"] = each
        return found

    def _is_untaped_iterator(self, value: object) -> bool:
        """Whether `value` is one of Python's own iterators, whose calls a restart could repeat."""
        cls = type(value)
        if not hasattr(cls, "__next__") or cls.__module__ not in ("builtins", "itertools"):
            return False
        if not inspect.isgenerator(value):
            return True
        frame = value.gi_frame
        if frame is None or value.gi_running or is_internal(frame):
            return False
        return not self._needs_loaded_state(value)

    def _needs_loaded_state(self, source: object) -> bool:
        """Whether `source` uses something that a new worker lacks while it repeats the calls.

        The worker lacks the variables that the loop assigns, and all kept state other than
        counters, weights and random number generators."""

        def is_harmless(kept: object) -> bool:
            if type(kept) is dict and kept:
                return set(map(type, kept.values())) <= {int, float}
            return isinstance(kept, (torch.nn.Module, *GENERATORS))

        ids, names = uses_of(source, _USES_MAX)
        loaders = () if _counts_batches(source) else self._registry.loaders.values()
        kept = *self._registry.objects.values(), *loaders
        if names & self._temporaries:
            return True
        return any(id(each) in ids and not is_harmless(each) for each in kept)

    def _finds_its_place(self, loader: DataLoader[object]) -> bool:
        """Whether the loader reads a stream that takes its position from the loaded state."""
        is_stream = isinstance(loader.dataset, torch.utils.data.IterableDataset)
        return is_stream and not loader.num_workers and self._needs_loaded_state(loader.dataset)

    def random_state(self) -> RandomState:
        """Returns the state of the global generators, and of the script's own generators."""
        return randomness.get_state(), self._generators.state()

    def set_random_state(self, state: RandomState) -> None:
        """Restores a result of `random_state`."""
        global_state, found_state = state
        randomness.set_state(global_state)
        self._generators.load(found_state)

    def save(self, roots: list[Variable]) -> StateDict:
        """Returns the positions of all loaders, and of the iterators and generators in `roots`."""
        iterators = {}
        passes = {}
        lost = []
        for path, value, *_ in self._search(roots):
            if issubclass(type(value), TapedIterator) and not value.tape.is_repeatable:
                lost.append(path)
            elif type(value) is _FoundIterator:
                iterators[path] = value.depth, value.tape.save(), value.last_stamp()
            elif type(value) is LoaderPass:
                passes[path] = value.journal.key, value.number

        # A new worker never makes the loaders of earlier iterations.
        running = self._progress()[1][:-1]
        reached = (
            each for each in _journals() if each.iterations == running[: len(each.iterations)]
        )
        return {
            "loaders": {each.key: each.save() for each in reached},
            "iterators": iterators,
            "passes": passes,
            "lost": lost,
            "generators": self._generators.state(),
        }

    def restore(self, roots: list[Variable], saved: StateDict) -> list[str]:
        """Advances everything to where it was `saved`. Returns the variables where that failed."""
        found = self._search(roots)
        with randomness.seeded():
            failed = _repeat_iterators(found, saved["iterators"])
            failed += self._restore_loaders(found, saved)
        self._generators.load(saved["generators"])
        return failed + [each.path for each in found if each.path in saved["lost"]]

    def _restore_loaders(self, found: list[Variable], saved: StateDict) -> list[str]:
        """Restores each saved journal. Returns the names of the passes that were lost."""
        failed: list[str] = []
        states = saved["loaders"]
        kept = set(map(id, self._registry.objects.values()))
        for journal in (each for each in _journals() if each.key in states):
            state = states[journal.key]
            loader = journal.loader()
            # These are the loader's passes that were in variables, as after `it = iter(loader)`.
            named = {path: n for path, (key, n) in saved["passes"].items() if key == journal.key}
            variables = [each for each in found if each.path in named]
            if named and not variables and all(map(str.isidentifier, named)):
                state = state | {"kept": None}  # The script has left that pass, and begins another.
            if variables and (id(loader) in kept or self._finds_its_place(loader)):
                # Such a pass is not repeated, so only a kept object can restore its position.
                if not kept & {id(loader), id(loader.dataset)}:
                    failed += named
                continue

            goal = self._goal.get(journal.key, state)
            for variable in variables:
                if getattr(variable.value, "journal", None) is not journal:
                    variable.assign(journal.resume(named[variable.path], state, goal, None))
            journal.restore(state, goal, self._needs_loaded_state(journal.parts()))
            failed += journal.differences(state, named.values())

        # A pass is also lost if this worker has not made its loader.
        known = states.keys() & journals.keys()
        for variable in found:
            if variable.path in saved["passes"]:
                key, _ = saved["passes"][variable.path]
                if key not in known:
                    failed.append(variable.path)
        return failed


def _counts_batches(source: object) -> bool:
    """Whether a generator has a count that is in no variable, and so can only be repeated."""
    names = set(source.gi_code.co_names) if inspect.isgenerator(source) else set()
    return "islice" in names or {"zip", "range"} <= names


def _repeat_iterators(found: list[Variable], saved: StateDict) -> list[str]:
    """Repeats the saved calls. Returns the paths of the iterators that end with another value."""
    taped = {v.path: v.value for v in found if v.path in saved and type(v.value) is _FoundIterator}
    depths = {}
    tapes = {}
    stamps = {}
    for path, iterator in taped.items():
        depths[path], tapes[path], stamps[path] = saved[path]
        iterator.tape.follow(tapes[path])
    # Outer iterators go first, since they also advance those that they call.
    for path in sorted(taped, key=lambda path: depths[path]):
        taped[path].advance(tapes[path]["calls"])
    return [path for path, each in taped.items() if each.last_stamp() != stamps[path]]


def _journals() -> Iterator[LoaderJournal]:
    """Keeps each journal's loader alive during its turn, since a loader may be cyclic garbage."""
    for journal in list(journals.values()):
        loader = journal.loader()
        if loader is not None:
            yield journal


def without_count(iterable: Iterable[Any]) -> Any:
    """Returns the iterator inside an `enumerate`, and any other iterable as it is."""
    # Only its pickled form shows what an `enumerate` wraps.
    return iterable.__reduce__()[1][0] if type(iterable) is enumerate else iterable


def skipping(iterable: Iterable[Any], first: int) -> Iterator[tuple[int, Any]]:
    """Enumerates from index `first` on. A loader that can seek does not read what is skipped."""
    iterator = iter(iterable)
    source = without_count(iterator)
    # The recorded calls are `iter`, the skipped batches, and the batch at `first`.
    if type(source) is LoaderPass and source.tape.recorded_calls == first + 2:
        source.skip_unread()
    # This calls only `next`, since a second `iter` would restart some iterators.
    values = map(next, itertools.repeat(iterator))
    yield from itertools.islice(enumerate(values), first, None)
