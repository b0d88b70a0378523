"""Chooses the worker that runs main-process code, and makes the other workers wait for it."""

from __future__ import annotations

import collections
import enum
import socket
import sys
import traceback
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from typing import TYPE_CHECKING, Any

from teson.launch.files.one_writer import writer
from teson.launch.files.one_writer.diversion import Timing
from teson.launch.runtime import notes, process
from teson.launch.runtime.call_site import caller, location
from teson.launch.runtime.journals import blocks

if TYPE_CHECKING:
    from teson.launch.step.runner import StepRunner
    from teson.launch.step.sharding import ParameterSharding

_visits = collections.Counter[object]()
_turns: list[Turn] = []  # this worker's parts in the running blocks


class Turn(enum.Enum):
    """A worker's part in a block for the main process."""

    MAIN = enum.auto()
    OTHER = enum.auto()
    # The block has raised an exception on the main process, and may do the same on this worker.
    AFTER_ERROR = enum.auto()

    @staticmethod
    def of(is_main: bool) -> Turn:
        return Turn.MAIN if is_main else Turn.OTHER


def runner_if_any() -> StepRunner | None:
    """Returns this worker's runner, or None if the script has not imported torch yet."""
    if "torch" not in sys.modules:
        return None
    from teson.launch import current

    return current.runner()


def key_of(place: object, per_host: bool = False) -> object:
    """Returns a key for this visit of a `place` in the script, for use with notes.py.

    The key is equal on all workers, even if a restarted worker has skipped loops. With `per_host`,
    each host has its own key."""
    runner = runner_if_any()
    position = runner.script.position.place() if runner else (0,)
    key = place, position
    _visits[key] += 1
    return key, _visits[key], per_host and socket.gethostname()


def _stack() -> object:
    """Returns the lines of all calling frames.

    The lines tell a helper function's call sites apart, since a late worker may skip some sites."""
    return tuple(location(frame) for frame, _ in traceback.walk_stack(caller()))


@contextmanager
def going_first(per_host: bool) -> Iterator[None]:
    """Runs the block on one worker first, and then on all other workers.

    The workers leave the block together. Otherwise a late worker might delete a file that an early
    worker is already using."""
    runner = runner_if_any()
    if (runner and runner.is_local) or not process.is_main_thread():
        yield
        return
    with notes.first(key_of(_stack(), per_host)):
        yield
    notes.wait_for_starting_workers()
    barrier()


def release_files() -> None:
    """Call this where the workers may take different branches."""
    if writer.current and process.is_main_thread():
        writer.current.unguarded.release()


def barrier() -> None:
    """Waits for the workers in the quorum. Before the join, the guards order the workers."""
    runner = runner_if_any()
    if runner and not runner.is_local and process.is_main_thread():
        runner.broadcast(None)


@contextmanager
def turn(per_host: bool = False, waits: bool = True, guard: str | None = None) -> Iterator[Turn]:
    """Yields this worker's part in a block, in which the job's calls stay local.

    With `waits`, the other workers wait for the block's end. If `per_host` is set too, and the
    workers have not joined yet, one worker of each host runs it.
    `guard` is the place of the script's guard, for messages."""
    release_files()
    runner = runner_if_any()
    key = None if runner and runner.script.has_joined else key_of(_stack(), per_host)

    def wait_for_shards(sharding: ParameterSharding) -> None:
        # Before the workers join, a guard may depend on whether a file exists, so some may skip it.
        if not key or notes.was_released(key):
            sharding.barrier()

    with ExitStack() as stack:
        if runner and runner.sharding and waits:
            stack.callback(wait_for_shards, runner.sharding)
        part = stack.enter_context(_choice(runner, key, waits))
        _turns.append(part)
        stack.callback(_turns.pop)
        is_main = part != Turn.OTHER
        if runner:
            stack.enter_context(runner.in_guarded_block(is_main, guard))
        output = process.worker().output
        with output.aside() if is_main else output.item(is_audit=True):
            yield part


def on_main(function: Callable[..., Any], /, *arguments: object, **keywords: object) -> Any:
    """Returns the result of `function` on the main process, and None on the other workers."""
    runner = runner_if_any()
    if not process.is_main_thread() or (runner and runner.is_local):
        if runner and runner.defers_to_leader:
            return None
        return function(*arguments, **keywords)
    with turn() as part:
        if part == Turn.OTHER or process.worker().replayed_step:
            return None
        with after_error(runner) if part == Turn.AFTER_ERROR else nullcontext():
            return function(*arguments, **keywords)


@contextmanager
def after_error(runner: StepRunner | None) -> Iterator[None]:
    """Surrounds a block on a worker whose turn is AFTER_ERROR.

    The worker's files land only if the error ends the main process, and this worker then leads."""
    assert runner and writer.current  # The workers have joined, and this is no replay.
    with runner.workers.without_appends(), writer.current.following(Timing.TOGETHER):
        yield


def is_in_loop(runner: StepRunner | None) -> bool:
    """Whether the script is within one of the job's loops, in code that all workers run.

    A guard in a loop may depend on a clock, so that some workers skip it."""
    return runner is not None and len(runner.script.position.frames) > 1 and not runner.is_local


def runs_everywhere(runner: StepRunner | None) -> bool:
    """Whether all workers run the present code, outside any block that has a single writer."""
    if _turns or not process.is_main_thread() or (writer.current and writer.current.is_in_block):
        return False
    return not runner or runner.is_replicated


def leads(runner: StepRunner) -> bool:
    """Whether this worker is the main process where no other worker waits."""
    if not runner.is_live:
        return False
    return runner.workers.leads if runner.workers.has_leader else process.worker().is_first_worker


def _choice(runner: StepRunner | None, key: object, waits: bool) -> AbstractContextManager[Turn]:
    """Returns a context that yields this worker's part.

    Before the workers join, the main process is the first to arrive. Later it is the leader."""
    is_first = process.worker().is_first_worker
    if not runner or not runner.script.has_joined:
        return _on_first(key) if waits else nullcontext(Turn.of(is_first))
    if not runner.is_live or (process.worker().replayed_step and not process.worker().is_debugged):
        # This worker only repeats a part of the script that the run has been through.
        return nullcontext(Turn.OTHER)
    if not waits:
        return nullcontext(Turn.of(leads(runner)))
    return _in_loop(runner) if is_in_loop(runner) else _on_leader(runner)


@contextmanager
def _in_loop(runner: StepRunner) -> Iterator[Turn]:
    with runner.workers.guard_in_loop(location(caller())) as is_main:
        yield Turn.of(is_main)


@contextmanager
def _on_first(key: object) -> Iterator[Turn]:
    with notes.first(key) as is_first:
        yield Turn.of(is_first)


@contextmanager
def _on_leader(runner: StepRunner) -> Iterator[Turn]:
    """Yields at once on the leader, and on the other workers once the leader has left the block.

    The other workers wait in a broadcast that the leader enters after the block. If the leader
    dies, its successor broadcasts "pending", and runs the block itself."""
    outcome = runner.broadcast("pending")
    journals = blocks.current
    journal = journals.repeating(f"after.{journals.rounds}") if journals else nullcontext()
    while outcome == "pending" and not runner.workers.leads:
        outcome = runner.broadcast("pending")
    if outcome != "pending":
        yield Turn.AFTER_ERROR if outcome == "raised" else Turn.OTHER
        return
    outcome = "raised"
    try:
        with journal:
            yield Turn.MAIN
        outcome = "done"
    finally:
        runner.broadcast(outcome)
