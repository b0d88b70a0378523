"""Tells the file interceptor (files/one_writer) this worker's role in a guarded block."""

from __future__ import annotations

import functools
import os
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import TYPE_CHECKING

from teson.common.file_events import holds_data
from teson.launch.files import appends
from teson.launch.files.one_writer import writer
from teson.launch.files.one_writer.diversion import Timing
from teson.launch.files.repeats import sparing
from teson.launch.runtime import process

from . import turns

if TYPE_CHECKING:
    from teson.launch.step.runner import StepRunner


def alone(runner: StepRunner) -> AbstractContextManager[None]:
    """Surrounds a block that only the main process runs, in a loop."""
    own = _writer_for(runner)
    return own.leading(Timing.TOGETHER, is_repeated=False) if own else nullcontext()


@contextmanager
def repeated(runner: StepRunner | None, is_main: bool, others_wait: bool) -> Iterator[None]:
    """Surrounds a block that the other workers repeat."""
    own = _writer_for(runner) if runner else None
    if not (runner and own):
        existed = functools.cache(lambda x: not is_main and holds_data(x) and os.path.exists(x))
        with writer.current.confining() if writer.current and not is_main else nullcontext():
            with sparing(existed, is_guarded=True):
                yield
    elif is_main:
        with sparing(lambda _: False, is_guarded=True):
            with own.leading(_timing(runner, others_wait), is_repeated=True):
                yield
    else:
        with runner.workers.without_appends(), own.following(_timing(runner, others_wait)):
            yield


@contextmanager
def in_turn() -> Iterator[None]:
    """Surrounds a block that the other workers wait for, and may repeat afterwards."""
    own = writer.current if process.worker().has_peers else None
    with own.undiverted.watching() if own else nullcontext():
        yield
    if own:
        own.undiverted.share_folders()


def everywhere(runner: StepRunner) -> AbstractContextManager[None] | None:
    """Returns a context for a block in which all workers may call the job, if it needs one."""
    own = _writer_for(runner)
    if not own and writer.current and process.worker().has_peers:
        return writer.current.undiverted.watching()
    if not own or own.is_in_block:
        return None
    if turns.leads(runner):
        return own.leading(Timing.TOGETHER, is_repeated=True)
    return own.following(_timing(runner, others_wait=False))


def expect_unguarded_writes(guard: str) -> None:
    """The guard at this place is true on every worker, also for code outside its block."""
    appends.current.rank_test = guard


def _writer_for(runner: StepRunner) -> writer.Writer | None:
    """Returns None while the worker sets itself up: before training, or on its way to a saved step.

    A file that the main process has not left is then the worker's own, and later code needs it."""
    position = runner.script.position
    has_begun = runner.workers.step > 0 or len(position.frames) > 1
    is_set_up = runner.script.has_joined and has_begun and not position.target
    return writer.current if is_set_up else None


def _timing(runner: StepRunner, others_wait: bool) -> Timing:
    if process.worker().is_following or not runner.is_live:
        return Timing.OUT_OF_STEP
    return Timing.AFTER_MAIN if others_wait else Timing.TOGETHER
