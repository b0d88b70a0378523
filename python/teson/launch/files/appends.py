"""Finds the files to which a script appends without a guard, and so once for each worker.

The duplicate lines are not dropped, since a script may read its lines back before the leader has
written them. main_process/common_lines.py serves the scripts that torchrun would give one writer.
"""

from __future__ import annotations

import fcntl
import os
from contextlib import suppress

from teson.common.file_events import Change, FileEvent
from teson.common.own_code import is_scripts_call


class Appends:
    """Divides a worker's time into *stretches*, and finds the files that grow in each stretch."""

    def __init__(self) -> None:
        self._sizes: dict[str, int] = {}  # the initial sizes of the files opened in this stretch
        # `_offsets` has the offset of each file that is still open, by descriptor and path.
        self._offsets: dict[tuple[int, str], int] = {}
        self.grown: set[str] = set()  # the files that are known to have grown in this stretch
        self.rank_test = ""  # the place of the latest test of the rank that is true on every worker

    def note(self, event: FileEvent) -> None:
        if event.change == Change.AMEND and is_scripts_call():
            self._sizes.setdefault(event.path, _size_of(event.path))

    def forget(self, path: str) -> None:
        """Drops a file to which only the leader will write, until the script opens it again."""
        self._sizes.pop(path, None)
        self._offsets = {key: offset for key, offset in self._offsets.items() if key[1] != path}

    def end_stretch(self) -> list[str]:
        """Returns the paths that have grown since the last call."""
        opened = self._sizes
        self._sizes = {}
        grown = list(self.grown)
        self.grown.clear()
        for (descriptor, path), earlier in list(self._offsets.items()):
            del self._offsets[descriptor, path]
            if self._follow(descriptor, path) > earlier:
                grown.append(path)

        # The leader's guarded writes may also grow a file, so an open file is judged by this
        # process's own offset.
        for descriptor in map(int, os.listdir("/proc/self/fd") if opened else ()):
            with suppress(OSError):  # The descriptor may have been closed meanwhile.
                path = os.readlink(f"/proc/self/fd/{descriptor}")
                if opened.pop(path, None) is not None:
                    self._follow(descriptor, path)
        return grown + [path for path, size in opened.items() if _size_of(path) > size]

    def _follow(self, descriptor: int, path: str) -> int:
        """Records and returns the offset, or returns 0 if the file is no longer appended to."""
        with suppress(OSError):
            is_appending = fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_APPEND
            if is_appending and os.readlink(f"/proc/self/fd/{descriptor}") == path:
                self._offsets[descriptor, path] = os.lseek(descriptor, 0, os.SEEK_CUR)
        return self._offsets.get((descriptor, path), 0)


def _size_of(path: str) -> int:
    with suppress(OSError):
        return os.path.getsize(path)
    return 0


current = Appends()
