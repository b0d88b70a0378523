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
        self.tells_writers = self._fanotify >= 0
        self._folders: dict[int, str] = {}  # by the kernel's number for the watch
        self._attributed: set[str] = set()  # the folders that fanotify watches too

    def watch(self, folder: str) -> None:
        name = os.fsencode(folder)
        self._folders[_LIBC.inotify_add_watch(self._inotify, name, _IN_CLOSE_WRITE)] = folder
        mask = ctypes.c_uint64(_FAN_CHANGES)
        if self.tells_writers and not _LIBC.fanotify_mark(
            self._fanotify, _FAN_MARK_ADD, mask, _AT_FDCWD, name
        ):
            self._attributed.add(folder)

    def take(self) -> dict[str, bool | None]:
        """Returns the files that any process of this host has closed after writing, since the last
        call. Each has whether this process has changed it, or None if the kernel does not say."""
        own = set(self._own_names())
        paths: dict[str, bool | None] = {}
        for data in _read_all(self._inotify):
            start = 0
            while start < len(data):
                number, _, _, length = _INOTIFY_EVENT.unpack_from(data, start)
                start += _INOTIFY_EVENT.size + length
                if name := data[start - length : start].rstrip(b"\0"):
                    folder = self._folders[number]
                    is_own = name in own if folder in self._attributed else None
                    paths[os.path.join(folder, os.fsdecode(name))] = is_own
        return paths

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
