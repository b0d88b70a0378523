"""Shows a follower the files as they were before the main process began the same blocks.

In a loop, all workers run a guarded block at the same time. A follower that saw the main process's
changes would skip work that seems done, or read a file that is half written. So before each first
change of a path, the main process keeps the path's version in the run's folder, and lists it.
"""

from __future__ import annotations

import json
import os
import shutil
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from teson.common.file_events import Change, FileEvent, muted
from teson.common.kept_files import SMALL_BYTES_MAX, endangered_by

from .unfinished import can_keep

_COPIED_BYTES_MAX = 64 << 20  # of a file on another file system, which cannot be linked


class Version(NamedTuple):
    size: int | None  # None for a path that did not exist
    is_kept: bool = False
    is_amended: bool = False  # The main process has only appended, or changed a part.


class EarlierFiles:
    """The versions of one *stretch*, which is the time between two rounds."""

    def __init__(self, run_dir: str) -> None:
        self._root = Path(run_dir, "session_notes/earlier_files").absolute()
        self._has_listed = False
        self.begin_stretch(0)

    def begin_stretch(self, rounds: int) -> None:
        """Call this after a round, in which all followers have left their blocks."""
        if self._has_listed:
            self.discard()
        self._folder = self._root / str(rounds)
        self._offset = 0  # in the list
        self.versions: dict[str, Version] = {}

    @muted()
    def discard(self) -> None:
        self._has_listed = False
        shutil.rmtree(self._root, ignore_errors=True)

    def copy_of(self, path: str) -> str:
        return f"{self._folder}/files{path}"

    def refresh(self) -> bool:
        """Reads what the main process has listed since the last call. Returns whether it had."""
        before = self._offset
        with suppress(OSError), open(self._folder / "list", "rb") as file:
            file.seek(self._offset)
            for line in filter(lambda each: each.endswith(b"\n"), file):
                path, *version = json.loads(line)
                self.versions.setdefault(path, Version(*version))
                self._offset += len(line)
        return self._offset != before

    def note(self, event: FileEvent) -> None:
        """Is told of a change that the main process is about to make."""
        with suppress(OSError):  # The script's write must not fail for want of a version.
            self.keep(event)
            copy = self.copy_of(event.path)
            if event.change == Change.WRITE and os.path.samefile(copy, event.path):
                # The link, and a follower's open file, must not be truncated with the file.
                mode = os.stat(copy).st_mode
                os.remove(event.path)
                Path(event.path).touch(mode)
                os.chmod(event.path, mode)

    @muted()
    def keep(self, event: FileEvent) -> None:
        """Lists the versions that a change would destroy. Raises OSError if it cannot."""
        if not os.path.lexists(event.path):
            # A folder may have been emptied and removed in this stretch.
            if not os.path.exists(self.copy_of(event.path)):
                self._list(event.path, Version(None))
        elif event.change == Change.AMEND and event.path not in self.versions:
            size = os.path.getsize(event.path)
            is_kept = self._copy(event.path, SMALL_BYTES_MAX)
            self._list(event.path, Version(size, is_kept, is_amended=True))
        for path in map(str, endangered_by(event)):
            if path not in self.versions:
                may_link = event.change != Change.WRITE or can_keep(path)
                is_kept = may_link and self._link(path) or self._copy(path, _COPIED_BYTES_MAX)
                self._list(path, Version(os.lstat(path).st_size, is_kept))

    def _link(self, path: str) -> bool:
        with suppress(OSError):
            os.link(path, self._place_for(path), follow_symlinks=False)
            return True
        return False

    def _copy(self, path: str, bytes_max: int) -> bool:
        if os.lstat(path).st_size > bytes_max:
            return False
        shutil.copy2(path, self._place_for(path), follow_symlinks=False)
        return True

    def _place_for(self, path: str) -> str:
        self._has_listed = True
        os.makedirs(os.path.dirname(self.copy_of(path)), exist_ok=True)
        return self.copy_of(path)

    def _list(self, path: str, version: Version) -> None:
        if path not in self.versions:
            self.versions[path] = version
            self._has_listed = True
            self._folder.mkdir(parents=True, exist_ok=True)
            with open(self._folder / "list", "a") as file:
                file.write(json.dumps([path, *version]) + "\n")
