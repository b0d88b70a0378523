"""Tracks the script's position in its loops, and fast-forwards a restarted worker to it."""

from __future__ import annotations

import collections
import contextlib
import dataclasses
import operator
from collections.abc import Callable, Iterable, Iterator
from typing import Any, TypeVar

from teson.launch import Refusal
from teson.launch.data.pipeline import are_equal
from teson.launch.data.sources import RandomState, skipping, without_count
from teson.launch.runtime import randomness
from teson.launch.runtime.process import CHECKED_EPOCH_STEPS
from teson.launch.state.registry import GENERATORS, StateRegistry, load_state, state_of
from teson.launch.state.values import digest

from .loop_scope import LoopScope
from .rounds import Round
from .surroundings import Surroundings

T = TypeVar("T")
_RANDOM_STATES_MAX = 32
_CONTINUED = 3  # This kind follows those of RoundKind.
_FIXED = (range, list, tuple)  # These can be sliced, and draw no random numbers.
_FIXED_ITERATORS: tuple[type, ...] = (type(iter(range(0))), type(iter([])), type(iter(())))


@dataclasses.dataclass
class LoopFrame:
    """The running iteration of a loop, or the script itself."""

    loop: int = 0  # its number among the loops of the enclosing frame
    index: int = 0
    length: int | None = None
    entry: Any = None  # the random state with which the loop began
    loops: int = 0  # the number of inner loops that have begun in this iteration
    rounds: list[tuple[int, list[bytes]]] = dataclasses.field(default_factory=list)
    sources: Any = None  # where the loaders and iterators were when the loop began
    top: Any = None  # the random state with which this iteration began
    exits: dict[int, Any] = dataclasses.field(default_factory=dict)  # what each inner loop has left
    counts: dict[int, int] = dataclasses.field(default_factory=dict)  # the rounds so far, by kind
    logged_bytes: int = 0

    def __post_init__(self) -> None:
        self.counts = dict(collections.Counter(kind for kind, _ in self.rounds))

    def log(self, kind: int, values: list[bytes]) -> None:
        """Records a round's results, which a restarted worker replays instead of computing."""
        self.rounds.append((int(kind), values))
        self.counts[int(kind)] = self.counts.get(kind, 0) + 1
        self.logged_bytes += sum(map(len, values))

    def amend(self, values: list[bytes]) -> None:
        """Replaces the latest round's results, after its items were computed again in order."""
        kind, discarded = self.rounds[-1]
        self.rounds[-1] = kind, values
        self.logged_bytes += sum(map(len, values)) - sum(map(len, discarded))

    def log_exit(self, loop: int, random_state: RandomState, results: dict[str, bytes]) -> None:
        """Records what an inner loop has left. Only the latest loops keep their random state."""
        self.exits[loop] = random_state, results
        self.logged_bytes += sum(map(len, results.values()))
        if earlier := self.exits.get(loop - _RANDOM_STATES_MAX):
            _, earlier_results = earlier
            self.exits[loop - _RANDOM_STATES_MAX] = None, earlier_results


class _RandomStream:
    """The global random state as a loop's iterable sees it, apart from the draws of the body."""

    def __init__(self, state: randomness.State) -> None:
        self._state = state
        self._unused = [digest(part) for part in state]  # emptied once the iterable draws

    def next(self, values: Iterator[T]) -> T | None:
        """Returns the next of the `values`, drawn with this stream, or None at their end."""
        body = randomness.get_state()
        randomness.set_state(self._state)
        value = next(values, None)
        before = self._state
        self._state = randomness.get_state()
        randomness.set_state(body)
        if are_equal(before, self._state):
            return value
        # Only the generators that the iterable has used seed the body. The rest may be unseeded.
        drawn = [new for old, new in zip(self._unused, map(digest, self._state)) if old != new]
        if drawn:
            randomness.seed(*drawn)
            self._unused = []
        return value

    def hand_back(self) -> None:
        """Lets the code after the loop continue this stream, if the iterable has drawn from it."""
        if not self._unused:
            randomness.set_state(self._state)


class LoopPosition:
    """The stack of running loops, with the script itself as its first frame.

    A restarted worker has the saved stack as its `target`, and replays the script up to that
    position. The replay skips finished iterations, and takes the rounds' results from `target`."""

    def __init__(self, registry: StateRegistry, surroundings: Surroundings) -> None:
        self._registry = registry
        self._surroundings = surroundings
        self.frames = [LoopFrame()]
        self.target: list[LoopFrame] | None = None

    def replay(self, kind: int, call: str) -> list[bytes]:
        """Returns the logged values of the next round. Raises Refusal if that is of another
        kind."""
        assert self.target is not None
        logged = self.target[len(self.frames) - 1].rounds
        done = len(self.frames[-1].rounds)
        if done < len(logged):
            logged_kind, values = logged[done]
            if logged_kind == kind:
                return values
        raise took_another_path(f"it did not reach {call} then")

    def place(self) -> tuple[int, ...]:
        """Returns a key for the present position in the loops, which is equal on all workers."""
        enclosing = (number for frame in self.frames[1:] for number in (frame.loop, frame.index))
        return *enclosing, self.frames[-1].loops

    @contextlib.contextmanager
    def in_call(self, index: int, counts: dict[int, int]) -> Iterator[None]:
        """Surrounds a call of a replicated actor, within which the job is never saved.

        The call's rounds leave no log. Their seeds depend on `index` and on the `counts` of earlier
        rounds, and not on the number of empty steps."""
        iteration = self.frames[-1]
        self.frames[-1] = LoopFrame(iteration.loop, index)
        self.frames[-1].counts = counts
        try:
            yield
        finally:
            self.frames[-1] = iteration

    def iterations_left(self) -> int | None:
        """Counts the innermost iterations still to come, if all loops have a length."""
        left = 0
        per_iteration = 1
        for frame in reversed(self.frames[1:]):
            if frame.length is None:
                return None
            left += (frame.length - 1 - frame.index) * per_iteration
            per_iteration *= frame.length
        return left

    def loop(
        self, iterable: Iterable[T], scope: LoopScope, at_top: Callable[[T], None]
    ) -> Iterator[T]:
        """Yields a loop's values, from the target's iteration on, and calls `at_top` before each.

        An iterable that draws random numbers, as a shuffling loader does, takes the global stream
        for itself until the loop ends, and the body gets a separate stream. The iterable's values
        therefore do not depend on the iterations that a restarted worker skips."""
        depth = len(self.frames)
        sources = self._surroundings.sources
        self.frames[-1].loops += 1
        number = self.frames[-1].loops
        first = 0
        generators = self._registry.of_type(GENERATORS)
        entry = randomness.get_state(), {name: state_of(each) for name, each in generators.items()}

        if self.target:
            goal = self.target[depth]
            if number < goal.loop:  # This loop had ended before the state was saved.
                if saved := self.target[depth - 1].exits.get(number):
                    self._surroundings.load_exit(scope, saved)
                return
            first = goal.index
            entry = goal.entry
            found_at_entry = goal.sources
            if depth + 1 == len(self.target):
                self._surroundings.load_batch_makers()
            if found_at_entry:
                sources.restore(scope.variables(), found_at_entry)
            _, saved_generators = entry
            for name in generators.keys() & saved_generators.keys():
                load_state(generators[name], saved_generators[name])
        else:
            found_at_entry = sources.save(scope.variables())

        length = _length(iterable)
        stream = _RandomStream(entry[0])
        values: Iterator[tuple[int, T]]
        try:
            if isinstance(iterable, _FIXED):
                values = enumerate(iterable[first:] if first else iterable, first)
            else:
                remaining = skipping(iterable, first)
                values = iter(lambda: stream.next(remaining), None) if scope.may_draw else remaining
            for index, value in values:
                if self.target and self.target[depth].top:
                    sources.set_random_state(self.target[depth].top)
                frame = LoopFrame(number, index, length, entry, sources=found_at_entry)
                self.frames[depth:] = [frame]
                frame.top = sources.random_state()
                at_top(value)
                yield value

                # `--check` cuts inner loops short, to reach the outermost one's second iteration.
                is_enough = scope.has_inner_loops or index + 1 == CHECKED_EPOCH_STEPS
                if CHECKED_EPOCH_STEPS and depth > 1 and is_enough:
                    if self.frames[1].index == 0 and self.frames[1].length != 1:
                        break
        finally:
            del self.frames[depth:]
            stream.hand_back()
            self.frames[-1].log_exit(number, *self._surroundings.save_exit(scope))
        if self.target:
            raise took_another_path("a loop has ended before the saved iteration")


def logged_kind(round_: Round) -> int:
    """A continued round has a kind of its own, so that it does not shift later rounds' seeds."""
    return _CONTINUED if round_.is_continued else round_.kind


def took_another_path(how: str) -> Refusal:
    """Returns the error for a restart that cannot find its way to the saved position."""
    return Refusal(
        f"the script does not do what it did before its state was saved: {how}. Its course depends "
        "on state that a restart loses, or it or its data has changed; then use --start-anew"
    )


def _length(iterable: Any) -> int | None:
    source = without_count(iterable)
    if type(source) in _FIXED_ITERATORS:
        return operator.length_hint(source)
    try:
        return len(source)
    except (TypeError, NotImplementedError):  # A DataLoader of a stream has __len__, too.
        return None
