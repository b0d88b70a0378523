"""Gives the paths of diverted files to libraries that bypass Python's `open`."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any

from teson.common.file_events import Change, FileEvent, announce
from teson.launch import FilePath

from . import private_copies
from .one_writer import writer
from .repeats import is_spared


def write_natively(path: FilePath, write: Callable[[Any], None], size: Callable[[], int]) -> None:
    """Calls `write` with the path that it may write to.

    That path is `path` or a copy. For a spared file that needs no copy, the call is skipped.
    `size` estimates the file's bytes."""
    if writer.current and writer.current.diverts(path):
        writer.current.write_privately(path, write, size())
        return
    if is_spared(path):
        if copy := private_copies.make(path):
            write(copy)
        return

    def write_announced(file: Any) -> None:
        if isinstance(file, (str, os.PathLike)):
            announce(FileEvent(Change.WRITE, os.path.realpath(file)))
        write(file)

    if writer.current:
        writer.current.write_natively(path, write_announced)
    else:
        write_announced(path)


def path_to_read(path: Any) -> Any:
    """Returns where native code finds this worker's version of a file."""
    if writer.current:
        path = writer.current.file_to_read(path)
    return private_copies.find(path) or path
