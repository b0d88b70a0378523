"""Finds the changes that the journals record, and restores a journal's files."""

from __future__ import annotations

import os
import weakref
from collections.abc import Callable
from pathlib import Path
from typing import IO, Any

from teson.common import file_events
from teson.common.audit_events import on_audit_event
from teson.common.file_events import Change, FileEvent
from teson.common.journal import journal, open_files
from teson.common.journal.databases import stamp_of
from teson.common.kept_files import KeptFiles
from teson.common.own_code import is_scripts_call
from teson.launch import Refusal
from teson.launch.runtime import process
from teson.notices import accepts_changes

STAGING = ".teson-partial"  # the folder in which an export is written before it is renamed
Selector = Callable[[FileEvent], FileEvent | None]
# These files are not flushed yet, since a slower worker may still truncate them (open_logs.py).
unaligned = weakref.WeakSet[IO[Any]]()


def root_of(run_dir: str) -> Path:
    return Path(os.path.realpath(run_dir), "undo")


def new_aside(root: Path) -> KeptFiles:
    return KeptFiles(root.with_name("set_aside") / os.urandom(4).hex())


def is_scripts_change(event: FileEvent) -> bool:
    """Anyone may flush a file that the script has opened."""
    return (event.is_detail and event.change == Change.AMEND) or is_scripts_call()


def repeated_part(event: FileEvent, is_unshared: Callable[[str], bool]) -> FileEvent | None:
    """Returns what to take back of a change, since the script makes it again if it runs again.

    A library's new files stay, since its export must stay whole, and a tracker goes on with its
    files. But a file that a library overwrites may be one that the script reads back."""
    if STAGING in event.path or is_unshared(event.path):
        return None
    if STAGING not in event.source and is_scripts_change(event):
        return event
    if event.change in (Change.WRITE, Change.REPLACE) and os.path.isfile(event.path):
        return FileEvent(event.change, event.path)
    return None


def follow(stream: IO[Any], is_early: bool) -> None:
    """Takes a file that the script has opened to write. `is_early`: others may yet truncate it."""
    if open_files.follow(stream):
        (unaligned if is_early else open_files.streams).add(stream)


def lost_in(versions: journal.Versions) -> dict[str, str]:
    """Returns the stamps of the files that cannot be taken back, for `forbid_use`."""
    return {path: stamp_of(path) for path, each in versions.items() if journal.is_lost(path, each)}


def forbid_use(stamps: dict[str, str]) -> None:
    """Ends the run if the script uses one of these later versions, before it has replaced it."""

    def check(path: str) -> None:
        if path in stamps and stamps[path] == stamp_of(path):
            process.worker().fail(
                Refusal(
                    f"some code runs again, and would use a later version of '{path}'. Its earlier "
                    "version was not kept, since the run folder's disk lacked room, or since "
                    "another program has written it. Restore that version, or give --accept-changes"
                )
            )

    def on_open(file: Any, _: object, flags: int) -> None:
        if not (isinstance(file, int) or flags & os.O_TRUNC or file_events.is_muted()):
            check(os.path.realpath(os.fsdecode(file)))

    if stamps and not accepts_changes():
        on_audit_event("open", on_open)
        file_events.listen(lambda x: check(x.path) if x.change == Change.UPDATE else None, True)
