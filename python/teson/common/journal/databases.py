"""Copies an SQLite database through SQLite, which minds its locks and its write-ahead log."""

from __future__ import annotations

import io
import os
import time
from contextlib import closing, suppress

SIDE_FILES = "-journal", "-wal", "-shm"
_BUSY_SECONDS_MAX = 30
# This process must not open these databases as files, since closing one ends all its locks.
connected: set[str] = set()
emptied: set[str] = set()  # This process has deleted rows from these.


def is_database(path: str) -> bool:
    with suppress(OSError):
        if path not in connected:
            with io.FileIO(path) as file:
                return file.read(16) == b"SQLite format 3\0"
    return path in connected


def stamp_of(path: str) -> str:
    """Returns a text that changes whenever a file, or its write-ahead log, is written."""
    if os.path.isfile(log := f"{path}-wal") and os.path.getsize(log):
        return f"log {stamp_of(log)}"
    if not os.path.isfile(path):
        return "no file"
    status = os.stat(path)
    return f"{status.st_size} {status.st_mtime_ns}"


def is_unchanged(stamp: str, later: str) -> bool:
    """Any reader of a database may move its write-ahead log into the file."""
    return stamp == later or (stamp.startswith("log") and not later.startswith("log"))


def copy_database(source: str, target: str) -> None:
    """Open connections to `target` see its new contents. Raises OSError if the copy fails."""
    import sqlite3

    deadline = time.monotonic() + _BUSY_SECONDS_MAX

    def end_wait(status: int, *_: int) -> None:
        if status != sqlite3.SQLITE_DONE and time.monotonic() > deadline:
            raise sqlite3.OperationalError("database is locked")

    try:
        with closing(sqlite3.Connection(source)) as old, closing(sqlite3.Connection(target)) as new:
            old.backup(new, progress=end_wait)
    except sqlite3.Error as error:
        raise OSError(f"cannot copy the database '{source}' to '{target}': {error}") from error
