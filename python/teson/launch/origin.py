"""Keeps a branch from changing the files of the runs that it descends from."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

from teson.common.file_events import Change, FileEvent
from teson.common.own_code import is_scripts_call
from teson.launch import Refusal
from teson.notices import accepts_changes

from .files.unshared import UnsharedPaths
from .runtime import process


def ancestors(run_dir: str) -> Iterator[Path]:
    """Yields the run's origin, that run's origin, and so on (teson/controller/storage/branch.h)."""
    seen = {run_dir, ""}
    while (file := Path(run_dir, "origin")).is_file():
        lines = os.fsdecode(file.read_bytes()).split("\n")
        run_dir = lines[1] if lines[1:] else ""
        if run_dir in seen:
            return
        seen.add(run_dir)
        yield Path(run_dir)


class AncestorsFiles:
    """The files that they have written since their training began, as files/results.py lists them.

    An ancestor may still be training, so its list is read for each change to an existing file."""

    def __init__(self, run_dir: str) -> None:
        self._runs = list(ancestors(run_dir))
        self._began = Path(run_dir, "origin").stat().st_mtime
        self._caches = UnsharedPaths(run_dir)

    def note(self, event: FileEvent) -> None:
        """Is told of a change that this process is about to make, and may end the run instead."""
        # Runs share a tracker's database and a library's log on purpose.
        is_shared = event.change == Change.UPDATE
        is_shared |= event.appends and (accepts_changes() or not is_scripts_call())
        if is_shared or event.change in (Change.MAKE_FOLDER, Change.UNKNOWN):
            return
        for path in filter(None, (event.path, event.source)):
            if run := self._writer_of(path):
                refusal = Refusal(
                    f"this branch would change '{path}', which the run in '{run}' has written. "
                    "Give the branch another place for its output, and repeat the command with "
                    "--accept-changes"
                )
                process.worker().fail(refusal)

    def _writer_of(self, path: str) -> Path | None:
        if not os.path.exists(path) or os.path.islink(path) or path in self._caches:
            return None
        entries = [f"\0{path}/"]  # itself, or a file in it
        if os.stat(path).st_mtime < self._began:  # A folder may have been renamed into its place.
            entries += (f"\0{folder}/\0" for folder in Path(path).parents)
        for run in self._runs:
            results = run / "notes/results"
            listed = os.fsdecode(results.read_bytes()) if results.exists() else ""
            if any(each in listed for each in entries):
                return run
        return None
