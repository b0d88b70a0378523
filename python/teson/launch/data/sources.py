"""The sources of data and randomness that a script need not keep, since they are found."""

from __future__ import annotations

import inspect
import itertools
from collections.abc import Iterable, Iterator
from functools import partial
from typing import Any, Callable

import torch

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


class _Generators(NamedObjects):
    """Random number generators by path."""

    def state(self) -> StateDict:
        return {path: state_of(each) for path, each in self.items()}

    def load(self, state: StateDict) -> None:
        for path in state.keys() & self:
            load_state(self[path], state[path])


class _FoundIterator(TapedIterator):
    """A generator or another iterator in one of the script's variables."""

    _running = 0  # calls of such iterators, one within the other

    def __init__(self, source: Iterator[Any], tape: Tape, progress: Progress) -> None:
        super().__init__(source, tape)
        self.depth = 0  # Others with a lower one call it.
        self._progress = progress
        self._since = (progress(), 0)
        self.last_stamp: Callable[[], int] = lambda: 0

    def __next__(self) -> Any:
        if (before := self._progress()) != self._since[0]:
            self._since = before, self.tape.calls
        is_observed = self.tape.calls - self._since[1] < _OBSERVED_CALLS_MAX
        self.depth = max(self.depth, self._running)
        _FoundIterator._running += 1
        try:
            value = self.tape.call(self.fetch) if is_observed else self.tape.skim(self.fetch)
        finally:
            _FoundIterator._running -= 1
        self.tape.is_repeatable &= self._progress() == before  # It has not called the job.
        # The script may change a batch in place, but hardly one of thousands of tokens.
        self.last_stamp = partial(int, stamp(value)) if is_observed else partial(stamp, value)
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
        """Names the result of `save` that this worker is on its way to, or None once there."""
        self._goal = saved["loaders"] if saved else {}

    def begin_pass(self, journal: LoaderJournal) -> LoaderPass:
        """Implements `iter(loader)`."""
        return journal.begin_pass(self._progress()[1], self._goal.get(journal.key))

    def adopt(
        self, roots: list[Variable], temporaries: frozenset[str], iterable: Iterable[Any]
    ) -> Iterable[Any]:
        """Starts to record the iterators in these variables, as a loop begins. Returns what the
        loop is to iterate over."""
        taped: dict[int, Any] = {}
        self._temporaries = temporaries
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
        self._generators.clear()
        self._generators |= {v.path: v.value for v in found if type(v.value) in GENERATORS}
        for index, module in enumerate(self._registry.modules()):
            for name, each in vars(module).items():
                if type(each) in GENERATORS:
                    self._generators[f"module {index}.{name}"] = each
        return found

    def _is_untaped_iterator(self, value: Any) -> bool:
        cls = type(value)
        if not hasattr(cls, "__next__") or cls.__module__ not in ("builtins", "itertools"):
            return False
        if not inspect.isgenerator(value):
            return True
        if (frame := value.gi_frame) is None or value.gi_running or is_internal(frame):
            return False
        return not self._needs_loaded_state(value)

    def _needs_loaded_state(self, source: Any) -> bool:
        """Whether it uses more of the kept state than counters and weights, or a variable that the
        loop assigns. Its calls cannot be repeated then, since a new worker has neither yet."""

        def is_harmless(kept: Any) -> bool:
            is_counters = (
                type(kept) is dict and kept and set(map(type, kept.values())) <= {int, float}
            )
            return bool(is_counters) or isinstance(kept, (torch.nn.Module, *GENERATORS))

        ids, names = uses_of(source, _USES_MAX)
        loaders = () if _counts_batches(source) else self._registry.loaders.values()
        kept = *self._registry.objects.values(), *loaders
        return bool(names & self._temporaries) or any(
            id(x) in ids and not is_harmless(x) for x in kept
        )

    def _finds_its_place(self, loader: Any) -> bool:
        is_stream = isinstance(loader.dataset, torch.utils.data.IterableDataset)
        return is_stream and not loader.num_workers and self._needs_loaded_state(loader.dataset)

    def random_state(self) -> Any:
        """Returns the state of the global generators, and of those that were found last."""
        return randomness.get_state(), self._generators.state()

    def set_random_state(self, state: Any) -> None:
        """Restores a result of `random_state`."""
        randomness.set_state(state[0])
        self._generators.load(state[1])

    def save(self, roots: list[Variable]) -> StateDict:
        """Returns where all loaders are, and all sources in these variables."""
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
        place = self._progress()[1]
        reached = (j for j in _journals() if j.iterations == place[:-1][: len(j.iterations)])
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
            failed = _repeat_iterators(found, saved["iterators"]) + self._restore_loaders(
                found, saved
            )
        self._generators.load(saved["generators"])
        return failed + [each.path for each in found if each.path in saved["lost"]]

    def _restore_loaders(self, found: list[Variable], saved: StateDict) -> list[str]:
        failed = []
        states = saved["loaders"]
        kept = set(map(id, self._registry.objects.values()))
        for journal in (each for each in _journals() if each.key in states):
            state = states[journal.key]
            loader = journal.loader()
            named = {path: n for path, (key, n) in saved["passes"].items() if key == journal.key}
            variables = [each for each in found if each.path in named]
            if named and not variables and all(map(str.isidentifier, named)):
                state = state | {"kept": None}  # The script has left that pass, and begins another.
            if variables and (id(loader) in kept or self._finds_its_place(loader)):
                failed += [] if kept & {id(loader), id(loader.dataset)} else list(named)
                continue
            goal = self._goal.get(journal.key, state)
            for variable in variables:
                if getattr(variable.value, "journal", None) is not journal:
                    variable.assign(journal.resume(named[variable.path], state, goal, None))
            journal.restore(state, goal, self._needs_loaded_state(journal.parts()))
            failed += journal.differences(state, named.values())
        known = states.keys() & journals.keys()
        passes = ((v.path, saved["passes"][v.path][0]) for v in found if v.path in saved["passes"])
        return failed + [path for path, key in passes if key not in known]


def _counts_batches(source: Any) -> bool:
    """Whether a generator has a count that is in no variable, and so can only be repeated."""
    names = set(source.gi_code.co_names) if inspect.isgenerator(source) else set()
    return "islice" in names or {"zip", "range"} <= names


def _repeat_iterators(found: list[Variable], saved: StateDict) -> list[str]:
    """Returns those that end with another value. One that calls another advances that too."""
    taped = {v.path: v.value for v in found if v.path in saved and type(v.value) is _FoundIterator}
    for path, iterator in taped.items():
        iterator.tape.follow(saved[path][1])
    for path in sorted(taped, key=lambda path: saved[path][0]):
        taped[path].advance(saved[path][1]["calls"])
    return [path for path, each in taped.items() if each.last_stamp() != saved[path][2]]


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
