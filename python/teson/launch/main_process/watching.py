"""Observes what a guarded block does on the main process."""

from __future__ import annotations

import pathlib
from collections.abc import Callable
from contextlib import closing
from types import FrameType

from teson.launch import compat
from teson.launch.runtime import process, randomness
from teson.launch.runtime.call_site import location
from teson.launch.state.census import Census, listed, script_roots
from teson.launch.state.holders import Array, Cursor, Holder, Locals, is_declared
from teson.launch.state.values import Digests
from teson.launch.step.rounds import is_power_of_two
from teson.launch.step.runner import StepRunner

# The callback gets a phrase on the block's changes, and whether the kept state has changed.
OnChange = Callable[[str, bool], None]


class BlockWatch:
    """A context manager around one visit of the guarded block in `frame`.

    The watch calls `on_change` if the block changes an object, and `on_change` may create the
    block's `note`. Without a note, the other workers skip the block, so the random state is
    restored afterwards.

    A census is costly, and so begins only on a line's visits 1, 2, 4 and so on. Visits are counted
    by line, so the body of `if rank == 0 and step == 100` is observed although the guard has often
    been evaluated."""

    def __init__(
        self,
        runner: StepRunner,
        frame: FrameType,
        tests: frozenset[int],
        note: pathlib.Path,
        on_change: OnChange | None,
    ) -> None:
        """`tests` are the lines of the block's conditions."""
        self._runner = runner
        self._frame = frame
        self._place = location(frame)
        self._note = note
        self._on_change = on_change
        self._census = Census(lambda: script_roots(runner.registry))
        self._tests = tests
        self._lines: set[int] = set()  # the lines that this visit has reached
        self._kept_before: Digests = {}
        self._random_state = randomness.get_state()
        self._tracker_count = len(process.worker().leader_listeners)

    def __enter__(self) -> BlockWatch:
        self.on_line()
        return self

    def on_line(self) -> None:
        """Is called before the frame runs a line of the block, and may begin the census."""
        line = self._frame.f_lineno
        # A census must not begin after a statement, since the block may undo that statement's
        # change, and the undoing would look like a change.
        if not self._on_change or line in self._lines or not self._lines <= self._tests:
            return
        self._lines.add(line)
        visits = self._runner.script.surroundings.findings.rounds
        key = f"{self._note.name}:{line}"
        visits[key] += 1
        if is_power_of_two(visits[key]) and not self._census.holders:
            self._kept_before = self._kept_state()
            self._census.update()

    def __exit__(self, error: object, *_: object) -> None:
        with closing(self._census):
            if error:
                return
            changed = filter(self._matters, self._census.changed(is_thorough=True))
            names = [holder.name(key) for holder in changed for key in holder.differences()]
        has_new_tracker = len(process.worker().leader_listeners) > self._tracker_count
        if has_new_tracker and not self._runner.script.has_joined:  # Any worker may lead later.
            names.append("wandb.run")
        if names and self._on_change:
            self._on_change(f"it changes {listed(names)}", self._kept_state() != self._kept_before)
        if not (self._on_change and self._note.exists()):
            randomness.set_state(self._random_state)

    def _kept_state(self) -> Digests:
        """Returns the kept state's digests, or {} outside loops and under sharding.

        A sharded worker cannot compute the digests alone."""
        if self._runner.sharding or len(self._runner.script.position.frames) == 1:
            return {}
        return self._runner.registry.fingerprint()

    def _matters(self, holder: Holder) -> bool:
        """Whether the other workers need this change.

        The frame's variables are left to blocks.py, which knows whether later code reads them.
        Objects of compat.SETS_ITSELF_UP count only for their weights, since saving a transformers
        model updates the model's config."""
        if holder.value is self._frame.f_globals or type(holder) in (Locals, Cursor):
            return False
        is_weight = type(holder) is Array or holder.key in ("_modules", "_parameters", "_buffers")
        return is_weight or not is_declared(holder.owner().value, compat.SETS_ITSELF_UP)
