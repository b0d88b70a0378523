"""Provides the values that a script gets for its rank, and for `is_main_process`.

A *guard* is a statement that branches on such a value, as `if rank == 0:` does. A value is decided
only at a guard, so a stored value stays right when the main process changes. Workers then differ
only until the guard's block ends.
"""

from __future__ import annotations

import ast
import copy
import functools
import operator
import os
import re
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from types import FrameType
from typing import TYPE_CHECKING, Any

from teson.common.own_code import is_user_file
from teson.launch import ProcessRole
from teson.launch.runtime import notes, process
from teson.launch.runtime.call_site import caller, is_adapted, location, source_line

from . import files, turns
from .blocks import GuardedBlock, Kind, find_block

if TYPE_CHECKING:
    from teson.launch.step.runner import StepRunner

# This pattern matches code such as `get_rank() == 0` and `in (-1, 0)`.
_WITH_ZERO = re.compile(r"(?i)rank\S*[])] ?[=!]= ?0\b|\b0\W+-1|-1\W+0\b")
_VARIABLE_WITH_ZERO = re.compile(r"([\w.]+) ?[=!]= ?0\b")
_AT_LEAST_ONE = re.compile(r">= ?1\b|\b1 ?<=")
_TRUE_EVERYWHERE = (
    "is true on every worker, since {}. If a part of its block must run only once, as an upload "
    "must, put that part under another guard outside this block, or into job.once()"
)
_NOT_REPEATED = (
    "is skipped by the other workers, but {}; if training depends on that, "
    "move the change out of the guard, or into job.once()"
)
_REPEATED_LATER = (
    "is in a loop, where the other workers skip it, but {}, on which all must agree. They will "
    "run it too after a rollback. If the run fails instead, start it again"
)
# `_answers` has the fixed answer of each enclosing block. None lets each guard decide.
_answers: list[bool | None] = []
# The last listener is called before a guard gets a fixed answer.
_listeners: list[Callable[[], None]] = []
_between_barriers: list[ExitStack] = []
_warned: set[tuple[str, str]] = set()
_was_noted = functools.cache(os.path.exists)  # A loop must not ask the file system in every step.


class _Lazy(int, ProcessRole):
    """An int that, in arithmetic and in copies, has the value of a single process."""

    per_host: bool

    def __new__(cls, value: int, per_host: bool = False) -> Any:
        self = super().__new__(cls, value)
        self.per_host = per_host
        return self

    def __reduce_ex__(self, _: object) -> Any:
        return bool if isinstance(self, IsMain) else int, (self.real,)


class IsMain(_Lazy):
    """A bool that has its value on the main process, and the opposite value on other workers."""

    def __bool__(self) -> bool:
        return _is_main(caller(), self.per_host) == bool(self.real)

    def __repr__(self) -> str:
        return repr(bool(self))


class StoredFlag(IsMain):
    """Replaces a plain bool that was computed from a guard, as in `is_main = rank in (0, -1)`.

    Nothing tells the value on other ranks, so all workers take the main process's branch. Only the
    main process writes there."""

    is_state = True

    def __bool__(self) -> bool:
        frame = caller()
        if process.is_main_thread() and not is_adapted(frame):
            runner = turns.runner_if_any()
            if runner and not runner.is_in_item:
                _enter_everywhere(*find_block(frame), runner)
        return bool(self.real)

    def __repr__(self) -> str:
        return repr(bool(self.real))


def _compares_rank_with_zero(frame: FrameType) -> bool:
    """Whether the frame's line compares a rank, or a variable that holds a Rank, with 0."""
    line = source_line(frame)
    for variable in _VARIABLE_WITH_ZERO.findall(line):
        with suppress(Exception):
            if isinstance(eval(variable, frame.f_globals, frame.f_locals), Rank):
                return True
    return bool(_WITH_ZERO.search(line))


def _comparison(name: str) -> Any:
    """Returns the operator `name`, whose result is an IsMain if it singles out rank 0."""

    def compare(self: Rank, other: object) -> Any:
        if type(other) is int:
            # -1 means "not distributed", and is a guard only as in `rank in (-1, 0)`.
            is_pair = other == self.real == -1 and _compares_rank_with_zero(caller())
            on_main = getattr(other if is_pair else 0, name)(other)
            elsewhere = getattr(sys.maxsize, name)(other)
            if on_main != elsewhere and other <= 1:
                return IsMain(on_main, self.per_host)
        return getattr(self.real, name)(other)

    return compare


class Rank(_Lazy):
    """A rank for which a comparison with 0 is a guard."""

    __eq__, __ne__, __lt__, __le__, __gt__ = (
        _comparison(f"__{name}__") for name in ("eq", "ne", "lt", "le", "gt")
    )
    __hash__ = int.__hash__

    def __ge__(self, other: int) -> Any:
        # `rank >= world_size` checks a range and is no guard, although the world size is 1.
        if _AT_LEAST_ONE.search(source_line(caller())):
            return _comparison("__ge__")(self, other)
        return self.real >= other

    def __bool__(self) -> bool:
        return bool(self.real or self != 0)


class RankText(str, ProcessRole):
    """The text of RANK or LOCAL_RANK, which compares as its Rank does."""

    rank: Rank
    __hash__ = str.__hash__

    def __eq__(self, other: Any) -> Any:
        return self.rank == int(other) if other in ("0", "-1") else False

    def __ne__(self, other: Any) -> Any:
        return self.rank != int(other) if other in ("0", "-1") else True

    def __reduce_ex__(self, _: object) -> Any:
        return str, (str(self.rank.real),)


def plain(value: Any) -> Any:
    """Replaces ranks and flags in `value` by plain values, which safe loaders accept."""
    if type(value) in (dict, list, tuple):
        old = list(value.values() if type(value) is dict else value)
        if not all(map(operator.is_, old, new := list(map(plain, old)))):
            return type(value)(zip(value, new) if type(value) is dict else new)
    return copy.copy(value) if isinstance(value, ProcessRole) else value


@contextmanager
def answering(is_main: bool | None) -> Iterator[None]:
    """Fixes the answer of guards within the block. With None, guards work as in the script."""
    _answers.append(is_main)
    try:
        yield
    finally:
        _answers.pop()


@contextmanager
def announcing(listener: Callable[[], None]) -> Iterator[None]:
    """Calls `listener` before a guard gets a fixed answer."""
    _listeners.append(listener)
    try:
        yield
    finally:
        _listeners.pop()


def _is_main(frame: FrameType, per_host: bool) -> bool:
    """Answers the guard that `frame` is evaluating, and enters its block. This may wait."""
    if is_adapted(frame):
        return True
    turns.release_files()
    if _answers and _answers[-1] is not None:
        if _listeners and process.is_main_thread():
            _listeners[-1]()
        return _answers[-1]
    if not process.is_main_thread():
        return True
    runner = turns.runner_if_any()
    if runner and runner.is_local and not _answers:
        return True
    frame, block = find_block(frame, runner.registry.objects.values() if runner else ())
    if is_adapted(frame):
        return True
    needs_all = block.kind == Kind.CHANGES_MODEL and (not runner or runner.sharding)
    if needs_all or block.kind == Kind.EVERYWHERE:
        if block.reason:
            _explain(frame, block.reason, location(frame))
        files.expect_unguarded_writes(location(frame))
        _enter_everywhere(frame, block, runner)
        return True
    if block.kind == Kind.BARRIER:
        if _between_barriers:
            _between_barriers.pop().close()
        else:
            _between_barriers.append(ExitStack())
            _between_barriers[0].enter_context(turns.going_first(per_host))
    return not block.lines or _enter(frame, block, per_host, runner)


def _explain(frame: FrameType, reason: str, place: str, text: str = _TRUE_EVERYWHERE) -> None:
    """Prints, once for each guard in the user's own code, how the guard is treated."""
    if is_user_file(frame.f_code.co_filename) and (place, text) not in _warned:
        _warned.add((place, text))
        print(f"teson: the guard at {place} {text.format(reason)}")


def _enter_everywhere(frame: FrameType, block: GuardedBlock, runner: StepRunner | None) -> None:
    """Enters a block that all workers run as if it had no guard, except that one worker writes."""
    role = files.everywhere(runner) if runner and block.lines else None
    if not (role or block.flags) or is_adapted(frame):
        return
    stack = ExitStack()
    if block.flags:
        stack.callback(_replace_flags, frame, block.flags)
    if runner and role:
        stack.enter_context(role)
    if runner:
        share_outer = runner.share_guarded_block

        def share() -> None:
            """A block that begins to train is the script itself from then on."""
            stack.close()
            share_outer()

        stack.callback(setattr, runner, "share_guarded_block", share_outer)
        runner.share_guarded_block = share
    _close_after(frame, block, stack, on_line=lambda: None)


def _replace_flags(frame: FrameType, targets: tuple[ast.expr, ...]) -> None:
    """Puts a StoredFlag into each target that has got a plain bool.

    The caller is the frame's trace function, which may change local variables."""
    own = frame.f_locals
    for target in targets:
        if isinstance(target, ast.Name):
            name = target.id
            variables = own if name in own else frame.f_globals
        elif isinstance(target, ast.Attribute) and isinstance(target.value, ast.Name):
            name = target.attr
            owner = own.get(target.value.id, frame.f_globals.get(target.value.id))
            variables = getattr(owner, "__dict__", {})
        else:
            continue
        if type(variables.get(name)) is bool:
            variables[name] = StoredFlag(variables[name])


def _enter(
    frame: FrameType, block: GuardedBlock, per_host: bool, runner: StepRunner | None
) -> bool:
    """Waits for this worker's turn, and returns whether it is to run the block."""
    has_joined = runner and runner.script.has_joined
    has_effects = block.kind != Kind.LOGS
    others_wait = has_effects and not turns.is_in_loop(runner)
    place = location(frame)
    stack = ExitStack()
    part = stack.enter_context(turns.turn(per_host, waits=has_effects, guard=place))
    is_main = part != turns.Turn.OTHER
    # A folder's name may contain the time, so each worker creates its own folders.
    for call in () if is_main or has_joined else block.folders:
        with suppress(Exception):
            eval(call, frame.f_globals, frame.f_locals)

    # The main process leaves this note if it sees the block do what all workers need.
    note = notes.path_of((place, block.calls, others_wait), per_session=False)
    is_noted = note.exists() if others_wait else _was_noted(note)
    is_repeated = bool(block.reason) or is_noted
    # Any worker may later log to the W&B run.
    if not has_joined and (wandb := sys.modules.get("wandb")):
        is_repeated |= any(frame.f_globals.get(c.split(".")[0]) is wandb for c in block.calls)

    def on_change(reason: str, is_kept: bool = False) -> None:
        if not (others_wait or is_kept):
            return _explain(frame, reason, place, _NOT_REPEATED)
        _explain(frame, reason, place, _TRUE_EVERYWHERE if others_wait else _REPEATED_LATER)
        note.parent.mkdir(exist_ok=True)
        note.touch()

    def share() -> None:
        on_change("it trains")
        files.expect_unguarded_writes(place)
        stack.close()
        if runner:  # An enclosing block ends too.
            runner.share_guarded_block()

    def on_line() -> None:
        if watch:
            watch.on_line()
        elif block.reason and frame.f_lineno in block.unknown:
            _explain(frame, block.reason, place)

    if others_wait and (is_main or is_repeated):
        stack.enter_context(files.in_turn())
    watch = None
    if part == turns.Turn.AFTER_ERROR:
        stack.enter_context(turns.after_error(runner))
    elif is_repeated:
        on_line()
        stack.enter_context(files.repeated(runner, is_main, others_wait))
    elif runner and is_main:
        from .watching import BlockWatch

        # In a loop, a single worker has no use for the observation.
        is_watched = others_wait or (runner.workers.count > 1 and _may_change_state(frame, block))
        watch = BlockWatch(runner, frame, block.tests, note, on_change if is_watched else None)
        stack.enter_context(watch)
        if has_effects and not others_wait:
            stack.enter_context(files.alone(runner))
    if runner and others_wait:
        runner.share_guarded_block = share
    stack.enter_context(answering(is_main or is_repeated))
    _close_after(frame, block, stack, on_line)
    return is_main or is_repeated


def _may_change_state(frame: FrameType, block: GuardedBlock) -> bool:
    """Whether the block may change state. In user code, even a logger-like method may do so."""
    if block.kind != Kind.LOGS:
        return True
    return is_user_file(frame.f_code.co_filename) and set(block.calls) != {"print"}


def _close_after(
    frame: FrameType, block: GuardedBlock, stack: ExitStack, on_line: Callable[[], None]
) -> None:
    """Traces the frame, and closes `stack` when execution leaves the block's lines."""
    outer = (sys.gettrace(), frame.f_trace)
    raised = None

    def follow(_: FrameType, event: str, argument: Any) -> None:
        nonlocal raised
        if event == "exception":
            raised = None if argument[0] in (StopIteration, SystemExit) else RuntimeError()
        elif event == "return" or (frame.f_lineno or block.lines[0]) not in block.lines:
            stack.__exit__(type(raised) if raised else None, raised, None)
            if outer[1]:  # An enclosing block may end here too.
                outer[1](frame, event, argument)
        else:
            if block.catches:
                raised = None
            on_line()

    stack.callback(sys.settrace, outer[0])
    stack.callback(setattr, frame, "f_trace", outer[1])
    frame.f_trace = follow
    sys.settrace(lambda *_: None)
