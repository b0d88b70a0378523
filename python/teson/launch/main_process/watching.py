"""Observes what a guarded block does on the main process."""

from __future__ import annotations

import pathlib
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Callable

from teson.launch import compat
from teson.launch.runtime import randomness
from teson.launch.state.census import Census, listed, script_roots
from teson.launch.state.holders import Array, Cursor, Holder, is_declared
from teson.launch.step.rounds import is_power_of_two
from teson.launch.step.runner import StepRunner


@contextmanager
def watching(
    runner: StepRunner, note: pathlib.Path, have_repeated: Callable[[str], None] | None
) -> Iterator[None]:
    """Calls `have_repeated` if the block changes an object, which makes its `note`.

    Without a note, the other workers skip the block, and so its random numbers are given back."""
    visits = runner.script.surroundings.findings.rounds
    visits[note.name] += 1
    random_state = randomness.get_state()
    with closing(Census(lambda: script_roots(runner.registry))) as census:
        if have_repeated and is_power_of_two(visits[note.name]):
            census.update()
        yield
        changed = filter(_matters, census.changed(is_thorough=True))
        names = [holder.name(key) for holder in changed for key in holder.differences()]
    if names and have_repeated:
        have_repeated(f"it changes {listed(names)}")
    if not (have_repeated and note.exists()):
        randomness.set_state(random_state)


def _matters(holder: Holder) -> bool:
    """blocks.py knows which variables are read later, and saving a model updates its config."""
    if holder.is_namespace or type(holder) is Cursor:
        return False
    is_weight = type(holder) is Array or holder.key in ("_modules", "_parameters", "_buffers")
    return is_weight or not is_declared(holder.owner().value, compat.SETS_ITSELF_UP)
