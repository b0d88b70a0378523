"""Observes what a guarded block does on the main process."""

from __future__ import annotations

import pathlib
from collections.abc import Iterator
from contextlib import closing, contextmanager
from types import FrameType
from typing import Callable

from teson.launch import compat
from teson.launch.runtime import process, randomness
from teson.launch.state.census import Census, listed, script_roots
from teson.launch.state.holders import Array, Cursor, Holder, Locals, is_declared
from teson.launch.step.rounds import is_power_of_two
from teson.launch.step.runner import StepRunner


@contextmanager
def watching(
    runner: StepRunner,
    frame: FrameType,
    note: pathlib.Path,
    on_change: Callable[[str], None] | None,
) -> Iterator[None]:
    """Calls `on_change` if the block of `frame` changes an object, which may make its `note`.

    Without a note, the other workers skip the block, and so its random numbers are given back."""
    visits = runner.script.surroundings.findings.rounds
    visits[note.name] += 1
    random_state = randomness.get_state()
    trackers = process.worker().leader_listeners
    tracker_count = len(trackers)
    with closing(Census(lambda: script_roots(runner.registry))) as census:
        if on_change and is_power_of_two(visits[note.name]):
            census.update()
        yield
        changed = (each for each in census.changed(is_thorough=True) if _matters(each, frame))
        names = [holder.name(key) for holder in changed for key in holder.differences()]
    if trackers[tracker_count:] and not runner.script.has_joined:  # Any worker may lead later.
        names.append("wandb.run")
    if names and on_change:
        on_change(f"it changes {listed(names)}")
    if not (on_change and note.exists()):
        randomness.set_state(random_state)


def _matters(holder: Holder, frame: FrameType) -> bool:
    """Whether the other workers need this change. blocks.py knows which of the frame's variables
    are read later, and saving a model updates its config."""
    if holder.value is frame.f_globals or type(holder) in (Locals, Cursor):
        return False
    is_weight = type(holder) is Array or holder.key in ("_modules", "_parameters", "_buffers")
    return is_weight or not is_declared(holder.owner().value, compat.SETS_ITSELF_UP)
