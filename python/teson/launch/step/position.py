"""Where a script is in its loops, and how a new worker gets there."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Iterator
from typing import Any, Callable, TypeVar

from teson.launch import Refusal
from teson.launch.runtime import randomness
from teson.launch.state.registry import GENERATORS, StateRegistry, load_state, state_of
from teson.launch.state.values import digest

from .rounds import RoundKind

T = TypeVar("T")
_FIXED = (range, list, tuple)


@dataclasses.dataclass
class LoopFrame:
    """The running iteration of a loop, or the script itself."""

    loop: int = 0  # its number among the loops of the enclosing frame
    index: int = 0
    length: int | None = None
    entry: Any = None  # the random state with which the loop began
    loops: int = 0  # that have begun in it
    rounds: list[tuple[int, list[bytes]]] = dataclasses.field(default_factory=list)


class _RandomStream:
    def __init__(self, state: randomness.State) -> None:
        self._state = state
        self._unused = [digest(part) for part in state]  # until the iterable draws from it

    def next(self, values: Iterator[T]) -> T | None:
        body = randomness.get_state()
        randomness.set_state(self._state)
        value, self._state = next(values, None), randomness.get_state()
        randomness.set_state(body)
        # Only what it has drawn from seeds the body: the script may have left the rest unseeded.
        if drawn := [new for old, new in zip(self._unused, map(digest, self._state)) if old != new]:
            randomness.seed(*drawn)
            self._unused = []
        return value

    def hand_back(self) -> None:
        if not self._unused:
            randomness.set_state(self._state)


class LoopPosition:
    """A worker with a `target` replays the script: it skips iterations, and takes the values of
    the rounds on its way from the target's frames."""

    def __init__(self, registry: StateRegistry) -> None:
        self._registry = registry
        self.frames = [LoopFrame()]
        self.target: list[LoopFrame] | None = None

    def replay(self, kind: RoundKind, call: str) -> list[bytes]:
        assert self.target is not None
        logged, done = self.target[len(self.frames) - 1].rounds, len(self.frames[-1].rounds)
        if done >= len(logged) or logged[done][0] != kind:
            raise took_another_path(f"it did not reach {call} then")
        return logged[done][1]

    def iterations_left(self) -> int | None:
        """Of the innermost loop, in all iterations of the outer ones, if all have a length."""
        left, per_iteration = 0, 1
        for frame in reversed(self.frames[1:]):
            if frame.length is None:
                return None
            left += (frame.length - 1 - frame.index) * per_iteration
            per_iteration *= frame.length
        return left

    def loop(self, iterable: Iterable[T], at_top: Callable[[T], None]) -> Iterator[T]:
        """An iterable that draws random numbers, as a shuffling loader does, takes the global
        stream for itself until the loop ends, and the body gets another. So its values do not
        depend on the iterations that a new worker skips."""
        depth = len(self.frames)
        self.frames[-1].loops += 1
        number, first = self.frames[-1].loops, 0
        generators = self._registry.of_type(GENERATORS)
        entry = randomness.get_state(), {name: state_of(each) for name, each in generators.items()}
        if self.target:
            goal = self.target[depth]
            if number < goal.loop:
                return
            first, entry = goal.index, goal.entry
            for name in generators.keys() & entry[1].keys():
                load_state(generators[name], entry[1][name])
        length = _length(iterable)
        values, stream = _skipping(iterable, first), _RandomStream(entry[0])
        try:
            while (
                found := next(values, None) if isinstance(iterable, _FIXED) else stream.next(values)
            ):
                self.frames[depth:] = [LoopFrame(number, found[0], length, entry)]
                at_top(found[1])
                yield found[1]
        finally:
            del self.frames[depth:]
            stream.hand_back()
        if self.target:
            raise took_another_path("a loop has ended before the saved iteration")


def took_another_path(how: str) -> Refusal:
    return Refusal(
        f"the script does not do what it did before its state was saved: {how}. Pass all that its "
        "course depends on to job.keep(); if it or its data has changed, use --start-anew"
    )


def _length(iterable: Any) -> int | None:
    try:
        return len(iterable)
    except TypeError:  # A DataLoader of a stream has __len__, too.
        return None


def _skipping(iterable: Iterable[T], first: int) -> Iterator[tuple[int, T]]:
    if isinstance(iterable, _FIXED):
        yield from enumerate(iterable[first:] if first else iterable, first)
    else:
        yield from (pair for pair in enumerate(iterable) if pair[0] >= first)
