"""Names the files that native code or another program writes in a block that all workers run.

No overlay can divert such a write, so every worker makes it. The main process finds these files
among the kernel's notices (inotify), as those that Python has not announced.
"""

from __future__ import annotations

import ctypes
import os
import struct
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Callable

from teson.common.file_events import Change, FileEvent
from teson.common.kept_files import files_in

from ..call_site import is_scripts_call
from .unshared import UnsharedPaths

_IN_CLOSE_WRITE = 0x8
_EVENT = struct.Struct("iIII")  # struct inotify_event: the watch, mask, cookie and name's length
_READ_BYTES = 1 << 16
_FOLDERS_MAX = 256
_WARNINGS_MAX = 3  # There may be a new file in every step.


class _WrittenFiles:
    """Tells which files any process of this host has written in the watched folders."""

    def __init__(self) -> None:
        self._libc = ctypes.CDLL(None)
        # The descriptor is -1 at the user's limit, and nothing is found then.
        self._descriptor = self._libc.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC)
        self._folders: dict[int, str] = {}  # by the kernel's number for the watch

    def watch(self, folder: str) -> None:
        number = self._libc.inotify_add_watch(
            self._descriptor, os.fsencode(folder), _IN_CLOSE_WRITE
        )
        self._folders[number] = folder

    def take(self) -> list[str]:
        """Returns the files that were closed after writing since the last call."""
        paths = []
        with suppress(OSError):  # The read fails once no notice is left.
            while data := os.read(self._descriptor, _READ_BYTES):
                while data:
                    number, _, _, length = _EVENT.unpack_from(data)
                    end = _EVENT.size + length
                    if name := data[_EVENT.size : end].rstrip(b"\0"):
                        paths.append(os.path.join(self._folders[number], os.fsdecode(name)))
                    data = data[end:]
        return paths


class UndivertedWrites:
    """Watches the working folder, and the folders that the script has made or written to."""

    def __init__(self, unshared: UnsharedPaths, warn: Callable[[str], None]) -> None:
        self._unshared = unshared
        self._warn = warn
        self._written: _WrittenFiles | None = None  # until the first block
        self._folders: dict[str, bool] = {}  # whether each folder is watched yet
        self._known: set[str] = set()  # the files that were announced or named
        self._new_folders: set[str] | None = None  # those that the running block has made
        self._warnings = 0

    def note(self, event: FileEvent) -> None:
        is_folder = event.change == Change.MAKE_FOLDER
        folder = event.path if is_folder else os.path.dirname(event.path)
        if folder not in self._folders and len(self._folders) < _FOLDERS_MAX and is_scripts_call():
            self._folders[folder] = False
        self._known.add(event.path)
        if self._new_folders is None:
            return
        if is_folder and not os.path.exists(folder) and is_scripts_call():
            self._new_folders.add(folder)
        elif event.change == Change.REPLACE:
            self._name_written()
            moved = map(str, files_in(event.source))
            self._known.update(event.path + each.removeprefix(event.source) for each in moved)

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Surrounds a block on the main process."""
        written = self._written = self._written or _WrittenFiles()
        self._folders.setdefault(os.getcwd(), False)
        for folder, is_watched in list(self._folders.items()):
            if not is_watched:
                self._folders[folder] = True
                written.watch(folder)
        written.take()
        self._new_folders = set()
        try:
            yield
            self._name_written()
        finally:
            self._new_folders = None

    def _name_written(self) -> None:
        assert self._written
        unwatched = [str(file) for each in list(self._new_folders or ()) for file in files_in(each)]
        for path in self._written.take() + unwatched:
            # A library that writes under a temporary name and renames leaves a whole file.
            is_there = os.path.isfile(path) and not os.path.islink(path)
            if is_there and path not in self._known and path not in self._unshared:
                self._known.add(path)
                self._warnings += 1
                if self._warnings <= _WARNINGS_MAX:
                    self._warn(
                        f"native code or another program has written '{path}' during a guarded "
                        "block that all workers run. If the block has caused that, every worker "
                        "has written the file, which may be damaged. Write it in job.once()"
                    )
