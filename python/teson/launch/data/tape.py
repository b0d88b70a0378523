"""Records the calls of an iterator, so that a restarted worker can repeat them."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterator
from typing import Any, Protocol, TypeVar

from teson.launch import StateDict
from teson.launch.runtime import randomness

from .pipeline import are_equal

T = TypeVar("T")
_FIRST_ENTRIES = 8
_ENTRIES_MAX = 64

_RandomStates = dict[int, object]  # some global generators' states, by index in randomness.State
_Entry = tuple[_RandomStates, StateDict]  # the random and shared state with which a call began


class Stateful(Protocol):
    """State that an iterator shares with other code, such as a sampler's generator."""

    def state(self) -> StateDict: ...
    def load(self, state: StateDict) -> None: ...


def _set_generators(states: _RandomStates) -> None:
    present = enumerate(randomness.get_state())
    randomness.set_state(tuple(states.get(index, each) for index, each in present))


class Tape:
    """Counts an iterator's calls, and records the state that is needed to repeat the calls.

    A call depends on the global random number generators, and on the `shared` state. If other code
    has changed either since the previous call, the tape gets an entry with the state before the
    call. If that happens all the time, only the first and the latest entries stay. These entries
    are enough for a shuffle and for augmentations, and the values that a restart ends with are
    checked in any case."""

    def __init__(self, shared: Stateful) -> None:
        self.calls = 0
        self.recorded_calls = 0  # the number of calls to repeat from a saved tape
        self.is_repeatable = True
        self._shared = shared
        self._entries: dict[int, _Entry] = {}  # by the number of the call
        # The next two fields have the state that the previous call has left, in the generators that
        # the call drew from and in `shared`.
        self._left: _RandomStates = {}
        self._left_shared: StateDict = {}
        self._latest: dict[int, _Entry] = {}  # the entry for the last call, needed or not
        self._has_skimmed = False

    def call(self, function: Callable[[], T]) -> T:
        """Returns `function()` as the next call, which is recorded or else repeated."""
        # Another thread's calls have no fixed order among the main thread's random draws.
        self.is_repeatable &= threading.current_thread() is threading.main_thread()
        if not self.is_repeatable:
            return function()
        self.calls += 1
        self._end_skimming()
        before = outer = randomness.get_state()
        is_repeated = self.calls <= self.recorded_calls
        if is_repeated:
            _set_generators(self._left)
            self.prepare(self.calls)
            before = randomness.get_state()
        shared = self._shared.state()

        try:
            return function()
        finally:
            after = randomness.get_state()
            drawn = {i: old for i, old in enumerate(before) if not are_equal(old, after[i])}
            if is_repeated:
                # Generators that the call has not used must not keep the tape's state.
                _set_generators({i: each for i, each in enumerate(outer) if i not in drawn})
            else:
                self._record(drawn, shared)
            self._left = {i: after[i] for i in drawn}
            self._left_shared = self._shared.state()

    def skim(self, function: Callable[[], T]) -> T:
        """Works like `call` at a fraction of the cost, for calls that follow each other closely.

        Only the state before the first call of such a series is recorded."""
        self.calls += 1
        if self.calls <= self.recorded_calls:
            self.prepare(self.calls)
        elif not self._has_skimmed:
            self._latest = {self.calls: self._everything()}
            self._has_skimmed = True
        return function()

    def pause(self) -> None:
        """Remembers the random state, since other code will run before the next repeated call."""
        self._left, _ = self._everything()

    def _everything(self) -> _Entry:
        return dict(enumerate(randomness.get_state())), self._shared.state()

    def _end_skimming(self) -> None:
        """Keeps the entry for a series of skimmed calls, if any state has changed since."""
        if self._has_skimmed:
            self._has_skimmed = False
            self._left = {}
            now = self._everything()
            self._entries |= {n: old for n, old in self._latest.items() if not are_equal(old, now)}

    def _record(self, drawn: _RandomStates, shared: StateDict) -> None:
        """Adds an entry, unless this call began with the state that the previous call left."""
        self._latest = {self.calls: (drawn, shared)}
        left = {index: self._left.get(index) for index in drawn}, self._left_shared
        if not are_equal((drawn, shared), left):
            self._entries |= self._latest
        while len(self._entries) > _ENTRIES_MAX:
            del self._entries[sorted(self._entries)[_FIRST_ENTRIES]]

    def prepare(self, call: int) -> None:
        """Restores the state with which a call began, if it has an entry. Calls count from 1."""
        if call in self._entries:
            drawn, shared = self._entries[call]
            _set_generators(drawn)
            self._shared.load(shared)

    def save(self) -> StateDict:
        """Returns the tape as data. It always has an entry for the last call."""
        return {"calls": self.calls, "entries": self._latest | self._entries}

    def follow(self, saved: StateDict) -> None:
        """Makes the coming calls repeat those of a saved tape."""
        self._entries |= saved["entries"]
        self.recorded_calls = max(self.recorded_calls, saved["calls"])


class TapedIterator:
    """A transparent proxy for one of the script's iterators, which puts its calls on a tape."""

    def __init__(self, source: Iterator[Any], tape: Tape) -> None:
        self.source = source
        self.tape = tape

    def fetch(self) -> object:
        """Returns the source's next value."""
        return next(self.source)

    def advance(self, calls: int) -> None:
        """Discards values until the tape has counted `calls` calls."""
        for remaining in reversed(range(calls - self.tape.calls)):
            with contextlib.suppress(StopIteration):
                next(self)
            if not remaining:
                self.tape.pause()

    def __iter__(self) -> Iterator[Any]:
        return self

    def __next__(self) -> object:
        return self.tape.call(self.fetch)

    def __getattr__(self, name: str) -> Any:
        if name in ("send", "throw"):  # The tape does not record what these methods pass in.
            self.tape.is_repeatable = False
        return getattr(object.__getattribute__(self, "source"), name)

    def __reduce_ex__(self, protocol: Any) -> Any:
        return self.source.__reduce_ex__(protocol)

    __class__ = property(lambda self: type(self.source))  # `isinstance` sees the source's class.
