"""Announces the writes to files that the script holds open, which raise no audit event."""

from __future__ import annotations

import fcntl
import io
import os
import stat
import sys
import weakref
from contextlib import suppress
from typing import IO, Any

from teson.common.file_events import Change, FileEvent, announce, is_muted

streams = weakref.WeakSet[IO[Any]]()  # These are flushed.
connections = weakref.WeakSet[Any]()  # of connections.py
# The size that each descriptor's file had at its first write since the last `flush`.
_sizes: dict[int, int] = {}


def flush(commits: bool = True) -> None:
    """Writes all buffered data. The next write to each file is then announced again."""
    for stream in list(streams):
        with suppress(
            OSError, ValueError, RuntimeError
        ):  # The script will meet a full disk itself.
            stream.flush()
    _sizes.clear()
    for connection in list(connections):
        connection.flush(commits)


def raw_file_of(stream: IO[Any]) -> Any:
    buffer = getattr(stream, "buffer", stream)
    return getattr(buffer, "raw", buffer)


def follow(stream: IO[Any]) -> bool:
    """Takes a stream that `open` has returned. Returns False for a pipe or a device."""
    raw = raw_file_of(stream)
    descriptor = raw.fileno()
    if descriptor <= 2 or not stat.S_ISREG(os.fstat(descriptor).st_mode):
        return False
    reference = weakref.ref(raw)  # A cycle would keep the file from being closed.

    def write(data: bytes) -> int | None:
        if not (sys.is_finalizing() or is_muted()):
            announce_write(descriptor)
        if file := reference():
            return io.FileIO.write(file, data)
        return os.write(descriptor, data)  # The garbage collector is closing the file.

    vars(raw)["write"] = write
    _sizes.pop(descriptor, None)
    return True


def announce_write(descriptor: int) -> None:
    with suppress(OSError):
        status = os.fstat(descriptor)
        is_appending = fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_APPEND
        offset = status.st_size if is_appending else os.lseek(descriptor, 0, os.SEEK_CUR)
        is_file = stat.S_ISREG(status.st_mode) and status.st_nlink and descriptor > 2
        if not is_file or (descriptor in _sizes and offset >= _sizes[descriptor]):
            return
        appends = offset >= status.st_size
        _sizes[descriptor] = status.st_size if appends else 0
        path = os.readlink(f"/proc/self/fd/{descriptor}")
        announce(FileEvent(Change.AMEND, path, appends=appends, is_detail=True))
