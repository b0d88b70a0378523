"""Restores how far a script has read the files that it holds open, as with `file.readline()`."""

from __future__ import annotations

import contextlib
import io
import multiprocessing
import os
from typing import Any

from torch.utils.data import Dataset

from .census import Census, runs_in_threads
from .holders import Change, Holder, Path
from .values import digest, leaves_of

# An offset has a variable's name and path, a digest of the file's name, and the file position.
Offset = tuple[str, Path, int, int]


def save_offsets(census: Census) -> list[Offset]:
    """Returns the offsets of the script's read-only files, except for closed files and pipes."""
    if runs_in_threads():  # Even `tell()` could disturb another thread's reading.
        return []
    offsets = []
    for holder in filter(_is_scripts_file, census.holders.values()):
        file = holder.value
        with contextlib.suppress(Exception):  # A script's own class of file may raise anything.
            if file.readable() and not file.writable():
                offsets.append((holder.name(), holder.path(), _name_of(file), _offset_of(file)))
    return offsets


def load_offsets(census: Census, offsets: list[Offset]) -> list[str]:
    """Seeks in each file, and returns the names of the variables whose offset is not restored."""
    # A thread or a loader's forked worker may be reading at the same offset.
    may_seek = not runs_in_threads() and not multiprocessing.active_children()
    failed = []
    for name, path, file_name, offset in offsets:
        with contextlib.suppress(Exception):
            file = census.find(path).value
            if _name_of(file) == file_name:
                if may_seek and offset >= 0 and _offset_of(file) != offset:
                    file.seek(offset)
                if _offset_of(file) == offset:
                    continue
        failed.append(name)
    return failed


def _is_scripts_file(holder: Holder) -> bool:
    """Whether the holder's object is a file that the script itself reads.

    A library's file is left alone, since a decompressor or a parser may be reading from the file. A
    Dataset's file is left alone too, since the loader reads the Dataset again."""
    if not issubclass(type(holder.value), io.IOBase) or leaves_of(holder.path()):
        return False
    is_unused = any(parent.changes.get(key) == Change.UNUSED for parent, key in holder.lineage())
    owner = holder.parent.owner() if holder.parent else holder
    return owner.is_scripts_own() and not (is_unused or isinstance(owner.value, Dataset))


def _offset_of(file: Any) -> int:
    """Returns the file's offset, or the negated read-ahead offset if `tell()` fails.

    `tell()` fails on a text file after `next()`."""
    try:
        return int(file.tell())
    except OSError:
        return -int(file.buffer.tell())


def _name_of(file: io.IOBase) -> int:
    """Returns a digest of the base name, since a URL may hold a secret."""
    return digest(os.path.basename(str(getattr(file, "name", ""))))
