"""Takes back a block that one worker runs before the others, if that worker dies in it.

Scripts assume that an existing file is complete, so the next worker must not find a partial file.
That holds for a library's files too, such as a data set's cache. The files of native code and of
other programs are in no journal, so the run stops if the block finds one that is that new.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import Any

from teson.common.file_events import Change, FileEvent, is_muted, muted
from teson.common.journal.journal import Journal, earliest, take_back
from teson.common.kept_files import KeptFiles
from teson.common.own_code import is_scripts_call
from teson.launch import Refusal
from teson.launch.compat import PYTHON, Original
from teson.launch.runtime import process
from teson.notices import accepts_changes

from .recording import forbid_use, is_scripts_change, lost_in, new_aside

_PATHS_SHOWN = 9
_TICK_SECONDS = 0.02  # The times of files lag behind the clock by less than this.
# A journal counts only while it has this file, since threads and forks may add to it later.
_RUNNING = "running"
_journals: list[Journal] = []  # of the running blocks
_interrupted: list[tuple[float, float]] = []  # when each unfinished block began, and was undone


def _folder(root: Path, name: str) -> Path:
    return root / f"first.{name}"


@muted()
def undo(root: Path, name: str) -> None:
    """Takes back the unfinished blocks whose names match a pattern, and says so."""
    for folder in root.with_name("interrupted").glob(name):  # An earlier release has left it.
        KeptFiles(folder).restore(new_aside(root))
    for journal in map(Journal, root.glob(_folder(root, name).name)):
        if (journal.folder / _RUNNING).exists():
            _undo(journal)
        journal.discard()


def _undo(journal: Journal) -> None:
    aside = new_aside(journal.folder.parent)
    versions = earliest([journal])
    _interrupted.append(((journal.folder / _RUNNING).stat().st_mtime, time.time() - _TICK_SECONDS))
    with process.worker().output.aside():
        # The warning precedes the journal's deletion, since this worker may be about to be killed
        # too, as another shard of the dead worker's replica.
        print("teson: a worker died in a block that runs first or alone, so the block runs again")
        if paths := take_back(versions, aside):
            print(f"teson: moved to '{aside.folder}':", ", ".join(paths[:_PATHS_SHOWN]))
    forbid_use(lost_in(versions))


@contextmanager
def recording(root: Path, name: str) -> Iterator[None]:
    """Surrounds a block, whose journal outlasts it only if the process dies."""
    journal = Journal(_folder(root, name))
    with muted():
        journal.folder.mkdir(parents=True, exist_ok=True)
        (journal.folder / _RUNNING).touch()
    _journals.append(journal)
    try:
        is_suspect = _interrupted and not accepts_changes()
        with PYTHON.wrapping("os:stat", _inspect) if is_suspect else nullcontext():
            yield
    finally:
        if journal in _journals:
            _end(_journals.pop())


def _inspect(original: Original, path: Any, **options: object) -> object:
    found = original(path, **options)
    is_suspect = any(began < found.st_mtime < ended for began, ended in _interrupted)
    if is_suspect and not is_muted() and is_scripts_call():
        problem = f"a worker has died while native code or a program wrote '{path}'"
        remedy = "Remove it and repeat the command, or give --accept-changes"
        process.worker().fail(Refusal(f"{problem}, which may be incomplete. {remedy}"))
    return found


def stop() -> None:
    """Lets all changes stand, since other workers may use the files from now on."""
    while _journals:
        _end(_journals.pop())


@muted()
def _end(journal: Journal) -> None:
    (journal.folder / _RUNNING).unlink(missing_ok=True)
    journal.discard()


def note(is_ours: Callable[[str], bool], event: FileEvent) -> None:
    """Adds a change to the innermost block's journal. Other jobs may share a library's log."""
    for journal in _journals[-1:]:
        is_input = event.change == Change.UNKNOWN and os.path.exists(event.path)  # as a rule
        is_running = not is_ours(event.path) and (journal.folder / _RUNNING).exists()
        if is_running and not is_input and (not event.appends or is_scripts_change(event)):
            journal.keep(event)
