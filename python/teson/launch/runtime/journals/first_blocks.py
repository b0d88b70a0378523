"""Takes back a block that one worker runs before the others, if that worker dies in it.

Scripts assume that an existing file is complete, so the next worker must not find a partial file.
That holds for a library's files too, such as a data set's cache.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from teson.common.file_events import Change, FileEvent, muted
from teson.common.journal.journal import Journal, earliest, take_back
from teson.common.kept_files import KeptFiles
from teson.launch.runtime import process

from .recording import forbid_use, is_scripts_change, lost_in, new_aside

_PATHS_SHOWN = 9
# A journal counts only while it has this file, since threads and forks may add to it later.
_RUNNING = "running"
_journals: list[Journal] = []  # of the running blocks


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
    with process.worker().output.aside():
        # The warning precedes the journal's deletion, since this worker may be about to be killed
        # too, as another shard of the dead worker's replica.
        print(
            "teson: a worker died in a block that the main process runs first or alone. The block "
            "runs again, and the files of native code or of another program may be half written"
        )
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
        yield
    finally:
        if journal in _journals:
            _end(_journals.pop())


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
