"""Gives the paths of diverted files to libraries that bypass Python's `open`."""

from __future__ import annotations

import contextlib
import os
import shutil
import tempfile
from collections.abc import Callable
from typing import Any

from teson.common.file_events import Change, FileEvent, announce, muted
from teson.launch import FilePath
from teson.launch.runtime import process
from teson.launch.runtime.rollback import STAGING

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
    with writer.current.writing(path) if writer.current else contextlib.nullcontext():
        if isinstance(path, (str, os.PathLike)):
            announce(FileEvent(Change.WRITE, real := os.path.realpath(path)))
            is_shared = writer.current and writer.current.has_other_writers(real)
            if is_shared and (staging := _staging_for(real, size())):
                return _replace(real, write, staging)
        write(path)


def _staging_for(path: str, size: int) -> tempfile.TemporaryDirectory[str] | None:
    """Returns a hidden folder beside `path`, unless there is no room for every worker's copy."""
    folder = os.path.dirname(path)
    with muted(), contextlib.suppress(OSError):  # The script's own write reports the problem.
        is_replaceable = os.access(path, os.W_OK) or not os.path.exists(path)
        has_room = shutil.disk_usage(folder).free > 2 * process.worker().count * size
        if is_replaceable and has_room and not os.path.isdir(path):
            return tempfile.TemporaryDirectory(None, STAGING, folder, ignore_cleanup_errors=True)
    return None


def _replace(
    path: str, write: Callable[[Any], None], staging: tempfile.TemporaryDirectory[str]
) -> None:
    """Workers that wrote in place would truncate each other's bytes, or die within the file."""
    with muted(), staging as folder:
        write(own := os.path.join(folder, os.path.basename(path)))  # torch.save stores this name.
        with contextlib.suppress(OSError):
            shutil.copymode(path, own)
        os.replace(own, path)


def path_to_read(path: Any) -> Any:
    """Returns where native code finds this worker's version of a file."""
    if writer.current:
        path = writer.current.file_to_read(path)
    return private_copies.find(path) or path
