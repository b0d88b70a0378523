"""The sources of data and randomness that a script need not keep, since they are found."""

from __future__ import annotations

import inspect
import itertools
from collections.abc import Iterable, Iterator
from typing import Any, Callable

import torch

from teson.launch.runtime import randomness
from teson.launch.runtime.call_site import is_internal
from teson.launch.state.registry import GENERATORS, StateRegistry, load_state, state_of
from teson.launch.state.values import stamp
from teson.launch.state.variables import Variable, is_user_object, walk

from .loaders import LoaderJournal, LoaderPass, journals
from .tape import Tape, TapedIterator

_VARIABLES_MAX = 4000
# Returns the number of rounds so far, and the script's place in its loops.
Progress = Callable[[], tuple[int, tuple[int, ...]]]


class _Generators:
    """Random number generators by path."""

    def __init__(self) -> None:
        self.found: dict[str, Any] = {}

    def state(self) -> dict[str, Any]:
        return {path: state_of(each) for path, each in self.found.items()}

    def load(self, state: dict[str, Any]) -> None:
        for path in state.keys() & self.found.keys():
            load_state(self.found[path], state[path])


class _FoundIterator(TapedIterator):
    """A generator or another iterator in one of the script's variables."""

    def __init__(self, source: Iterator[Any], tape: Tape, progress: Progress) -> None:
        super().__init__(source, tape)
        self.last_stamp, self._progress = 0, progress

    def fetch(self) -> Any:
        before = self._progress()
        value = next(self.source)
        self.tape.is_repeatable &= self._progress() == before  # It has not called the job.
        self.last_stamp = stamp(value)
        return value


class DataSources:
    """All loaders, and the iterators and random number generators around the script's loops."""

    def __init__(self, registry: StateRegistry, progress: Progress) -> None:
        self._registry, self._progress = registry, progress
        self._generators = _Generators()
        self._goal: dict[str, Any] = {}  # the journals at the position that this worker seeks

    def seek(self, saved: dict[str, Any] | None) -> None:
        """Names the result of `save` that this worker is on its way to, or None once there."""
        self._goal = saved["loaders"] if saved else {}

    def begin_pass(self, journal: LoaderJournal) -> LoaderPass:
        """Implements `iter(loader)`."""
        return journal.begin_pass(self._progress()[1], self._goal.get(journal.key))

    def adopt(self, roots: list[Variable], iterable: Iterable[Any]) -> Iterable[Any]:
        """Starts to record the iterators in these variables, as a loop begins. Returns what the
        loop is to iterate over."""
        taped: dict[int, Any] = {}
        for variable in self._search(roots):
            if variable.owner is not None and self._is_untaped_iterator(value := variable.value):
                new = _FoundIterator(value, Tape(self._generators), self._progress)
                variable.assign(taped.setdefault(id(value), new))
        return taped.get(id(iterable), iterable)  # type: ignore[no-any-return]

    def _search(self, roots: list[Variable]) -> list[Variable]:
        def opens(value: Any) -> bool:  # An iterator's own iterators advance with it.
            return is_user_object(value) and not hasattr(type(value), "__next__")

        kept = [x for x in self._registry.objects.values() if not isinstance(x, torch.nn.Module)]
        parts = [part for each in _journals() for part in each.parts().values()]
        excluded = (id(each) for each in kept + parts if type(each) not in GENERATORS)
        found = list(walk(roots, _VARIABLES_MAX, opens, excluded))
        self._generators.found = {v.path: v.value for v in found if type(v.value) in GENERATORS}
        return found

    def _is_untaped_iterator(self, value: Any) -> bool:
        cls = type(value)
        if not hasattr(cls, "__next__") or cls.__module__ not in ("builtins", "itertools"):
            return False
        if not inspect.isgenerator(value):
            return True
        if (frame := value.gi_frame) is None or value.gi_running or is_internal(frame):
            return False
        # One that uses a kept loader or container finds its place by itself.
        used = (*frame.f_locals.values(), *map(frame.f_globals.get, value.gi_code.co_names))
        kept = [x for x in self._registry.objects.values() if isinstance(x, Iterable)]
        kept += [each.loader() for each in _journals() if each.is_kept]
        return not {id(x) for x in kept if not isinstance(x, torch.nn.Module)} & set(map(id, used))

    def covered(self) -> list[Any]:
        """Returns the objects whose changes a restart does not lose, or that are only caches."""
        parts = ((j, name, part) for j in _journals() for name, part in j.parts().items())
        return [part for each, name, part in parts if name == "dataset" or not each.iterations]

    def random_state(self) -> Any:
        """Returns the state of the global generators, and of those that were found last."""
        return randomness.get_state(), self._generators.state()

    def set_random_state(self, state: Any) -> None:
        """Restores a result of `random_state`."""
        randomness.set_state(state[0])
        self._generators.load(state[1])

    def save(self, roots: list[Variable]) -> dict[str, Any]:
        """Returns where all loaders are, and all sources in these variables."""
        iterators, passes = {}, {}
        for path, value, *_ in self._search(roots):
            if type(value) is _FoundIterator and value.tape.is_repeatable:
                iterators[path] = value.tape.save(), value.last_stamp
            elif type(value) is LoaderPass and value.tape.is_repeatable:
                passes[path] = value.journal.key, value.number
        # A new worker never makes the loaders of earlier iterations.
        place = self._progress()[1]
        reached = (j for j in _journals() if j.iterations == place[:-1][: len(j.iterations)])
        return {
            "loaders": {each.key: each.save() for each in reached},
            "iterators": iterators,
            "passes": passes,
            "generators": self._generators.state(),
        }

    def restore(self, roots: list[Variable], saved: dict[str, Any]) -> list[str]:
        """Advances everything to where it was `saved`. Returns the variables where that failed."""
        failed, found = [], self._search(roots)
        with randomness.seeded():
            for path, value, *_ in found:
                if path in saved["iterators"] and type(value) is _FoundIterator:
                    tape, expected = saved["iterators"][path]
                    value.tape.follow(tape)
                    value.advance(tape["calls"])
                    failed += [path] * (value.last_stamp != expected)
            for variable in (each for each in found if each.path in saved["passes"]):
                key, number = saved["passes"][variable.path]
                if key not in journals or key not in saved["loaders"]:
                    failed.append(variable.path)
                elif getattr(variable.value, "journal", None) is not journals[key]:
                    state = saved["loaders"][key]
                    goal = self._goal.get(key, state)
                    variable.assign(journals[key].resume(number, state, goal, None))
            for journal in _journals():
                if state := saved["loaders"].get(journal.key):
                    journal.restore(state, self._goal.get(journal.key, state))
        self._generators.load(saved["generators"])
        return failed


def _journals() -> list[LoaderJournal]:
    return [each for each in journals.values() if each.loader() is not None]


def skipping(iterable: Iterable[Any], first: int) -> Iterator[tuple[int, Any]]:
    """Enumerates from index `first` on. A loader that can seek does not read what is skipped."""
    iterator = source = iter(iterable)
    if type(iterator) is enumerate:
        source = iterator.__reduce__()[1][0]  # type: ignore[assignment]
    if type(source) is LoaderPass and source.tape.recorded_calls == first + 2:
        source.skip_unread()
    yield from itertools.islice(enumerate(_values_of(iterator)), first, None)


def _values_of(iterator: Iterator[Any]) -> Iterator[Any]:
    """Calls only `next`, since a second `iter` would restart some iterators."""
    while (value := next(iterator, iterator)) is not iterator:
        yield value
