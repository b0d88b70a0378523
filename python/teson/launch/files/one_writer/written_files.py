"""Asks the kernel which files have been written, whatever code has written them."""

from __future__ import annotations

import ctypes
import os
import struct
from collections.abc import Iterator
from contextlib import suppress

_LIBC = ctypes.CDLL(None)
_READ_BYTES = 1 << 16
_IN_CLOSE_WRITE = 0x8
_IN_MODIFY = 0x2  # The kernel merges a file's notices unless one of another kind lies between them.
_INOTIFY_EVENT = struct.Struct("iIII")  # the watch, mask, cookie and name's length
_FAN_INIT = 0xC03  # FAN_REPORT_DFID_NAME | FAN_NONBLOCK | FAN_CLOEXEC, which need no privilege
_FAN_MARK_ADD = 1
_FAN_CHANGES = 0x8000102  # FAN_EVENT_ON_CHILD | FAN_CREATE | FAN_MODIFY
_FAN_EVENT = struct.Struct("I16xi12xI4x")  # the event's length, process and handle's length
_AT_FDCWD = -100


class WrittenFiles:
    """inotify names the files in the watched folders, and fanotify tells this process's apart.

    A container may forbid fanotify, and a user's limit may leave no descriptor for either."""

    def __init__(self) -> None:
        self._inotify = _LIBC.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC)
        self._fanotify = _LIBC.fanotify_init(_FAN_INIT, os.O_RDONLY)
        self._folders: dict[int, str] = {}  # by the kernel's number for the watch
        self._attributed: set[str] = set()  # the folders that fanotify watches too

    def watch(self, folder: str) -> bool:
        """Returns False if the folder cannot be watched, as before it exists."""
        name = os.fsencode(folder)
        number = _LIBC.inotify_add_watch(self._inotify, name, _IN_MODIFY | _IN_CLOSE_WRITE)
        self._folders[number] = folder
        mask = ctypes.c_uint64(_FAN_CHANGES)
        if not _LIBC.fanotify_mark(self._fanotify, _FAN_MARK_ADD, mask, _AT_FDCWD, name):
            self._attributed.add(folder)
        return bool(number >= 0)

    def take(self) -> list[tuple[str, bool | None]]:
        """Returns a file each time that any process of this host has closed it after writing, since
        the last call. Each has whether this process has changed it, or None if that is unknown."""
        own = set(self._own_names())
        notices = []
        for data in _read_all(self._inotify):
            start = 0
            while start < len(data):
                number, mask, _, length = _INOTIFY_EVENT.unpack_from(data, start)
                start += _INOTIFY_EVENT.size + length
                name = data[start - length : start].rstrip(b"\0")
                if name and mask & _IN_CLOSE_WRITE:
                    folder = self._folders[number]
                    is_own = name in own if folder in self._attributed else None
                    notices.append((os.path.join(folder, os.fsdecode(name)), is_own))
        return notices

    def _own_names(self) -> Iterator[bytes]:
        for data in _read_all(self._fanotify):
            start = 0
            while start + _FAN_EVENT.size <= len(data):
                length, process, handle_length = _FAN_EVENT.unpack_from(data, start)
                if process == os.getpid():
                    name = data[start + _FAN_EVENT.size + handle_length : start + length]
                    yield name.partition(b"\0")[0]
                start += length


def _read_all(descriptor: int) -> Iterator[bytes]:
    with suppress(OSError):  # The read fails once no notice is left.
        while data := os.read(descriptor, _READ_BYTES):
            yield data
