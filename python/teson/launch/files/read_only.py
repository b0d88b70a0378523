"""Keeps `teson replay` and `teson launch --check` from changing the files that they find.

Both spare such files (repeats.py) for as long as the process lives, and work on private copies.
"""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

from teson.common import file_events
from teson.common.file_events import Change, FileEvent
from teson.common.kept_files import files_in
from teson.launch.compat import PYTHON

from . import landlock, private_copies, programs
from .one_writer.overlay import lineage
from .repeats import sparing
from .unshared import UnsharedPaths

_for_life = contextlib.ExitStack()


def protect_from_replay(run_dir: str) -> None:
    """Makes every file private. The kernel denies what native code and programs try to write."""
    scratch = os.path.realpath(os.path.join(run_dir, "diverted"))
    os.makedirs(scratch, exist_ok=True)
    unshared = UnsharedPaths(run_dir)
    if not unshared.has_general_temporary_folder():
        os.environ["TMPDIR"] = scratch
        PYTHON.replace("tempfile:tempdir", scratch)
    writable = {os.path.realpath(run_dir), "/dev/shm", *unshared.writable()}
    for cache in writable:  # The kernel needs to know a folder beforehand.
        with contextlib.suppress(OSError):
            os.makedirs(cache, exist_ok=True)
    _spare(lambda path: writable.isdisjoint(lineage(path)) or _is_in_memory(path), scratch)
    _for_life.enter_context(programs.confined(programs.Confinement(lambda: writable)))
    if landlock.version():
        with contextlib.closing(landlock.Ruleset(writable, landlock.Access.NOTHING)) as ruleset:
            ruleset.enforce()


def _is_in_memory(path: str) -> bool:
    """Libraries need /dev/shm for their new files, but a script's outputs may lie there too."""
    return path.startswith("/dev/shm/") and os.path.exists(path)


class CheckedFiles:
    """Spares the files from before a check.

    New files are real, since other workers and native code must find them. All processes of the
    check list them in one file, by which the controller removes them at the end."""

    def __init__(self, run_dir: str) -> None:
        self._folder = Path(run_dir).resolve().parent
        self._list = self._folder / "created"  # check_script.cpp reads this file.
        self._unshared = UnsharedPaths(run_dir)
        file_events.listen(self._note)
        _spare(self._is_earlier, str(self._folder))
        confinement = programs.Confinement(self._writable, landlock.Access.MAKE_FOLDER, False)
        _for_life.enter_context(programs.confined(confinement))

    def _created(self) -> set[str]:
        found = self._list.read_bytes() if self._list.exists() else b""
        return {str(self._folder), *map(os.fsdecode, found.split(b"\0")[:-1])}

    def _writable(self) -> set[str]:
        return self._created() | self._unshared.writable()

    def _is_earlier(self, path: str) -> bool:
        if not os.path.lexists(path) or path in self._unshared:
            return False
        return self._created().isdisjoint(lineage(path))

    def _note(self, event: FileEvent) -> None:
        is_new = event.change != Change.REMOVE and not os.path.lexists(event.path)
        if not is_new or event.path in self._unshared or self._folder in Path(event.path).parents:
            return
        moved = (event.path + str(x).removeprefix(event.source) for x in files_in(event.source))
        with self._list.open("ab") as file:
            file.write(b"".join(os.fsencode(each) + b"\0" for each in (event.path, *moved)))


def _spare(rule: private_copies.PathRule, scratch: str) -> None:
    _for_life.enter_context(private_copies.keeping(rule, scratch))
    _for_life.enter_context(sparing(rule, is_guarded=False, is_final=True))
