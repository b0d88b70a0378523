"""Names the files that several workers write because a guard is true on all of them.

Not every guard has a block with a known end: `folder = "out" if rank == 0 else None` has none. The
later writes look like unguarded code, and reach the real files.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from teson.common.own_code import is_scripts_call
from teson.launch.runtime.call_site import script_location
from teson.notices import NotChecked, Notice

_MARKS_MAX = 64  # between two rounds


class UnguardedWrites:
    """Leaves a mark for each written file, which the next worker to write that file finds."""

    def __init__(self, run_dir: str, warn: Callable[[Notice], None]) -> None:
        self._folder = Path(run_dir, "session_notes").absolute()
        self._warn = warn
        self.guard = ""  # the place of the latest guard that has been true on every worker
        self._marks: set[Path] = set()

    def note(self, path: str, rounds: int) -> None:
        """This worker is about to write `path` outside any block, after so many `rounds`."""
        if not self.guard or len(self._marks) >= _MARKS_MAX or not is_scripts_call():
            return
        mark = self._file_for("writer", rounds, path)
        if mark in self._marks:
            return
        self._marks.add(mark)
        place = script_location()
        with suppress(OSError):  # The script's write must not fail for want of a mark.
            if not _create(mark) and _create(self._file_for("several writers", place)):
                self._warn(
                    NotChecked(
                        f"several workers write '{path}' at {place}, so that file may be damaged. "
                        f"The guard at {self.guard} is true on every worker. Put the write "
                        "directly under `if rank == 0:`, or into job.once()"
                    )
                )

    def forget(self) -> None:
        """Deletes the marks. Call this after a round, which all workers have reached."""
        while self._marks:
            with suppress(OSError):
                self._marks.pop().unlink()

    def _file_for(self, *key: object) -> Path:
        return self._folder / hashlib.blake2b(repr(key).encode(), digest_size=12).hexdigest()


def _create(file: Path) -> bool:
    """Returns False if another process has created the file."""
    file.parent.mkdir(exist_ok=True)
    with suppress(FileExistsError):
        os.close(os.open(file, os.O_CREAT | os.O_EXCL, 0o666))
        return True
    return False
