"""Tells listeners just before this process changes a file.

Python's audit events show what any Python code does. Native code raises none, so an adapter for a
writer such as `torch.save` calls `announce` itself.
"""

from __future__ import annotations

import enum
import os
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

from .audit_events import on_audit_event


class Change(enum.Enum):
    MAKE_FOLDER = enum.auto()  # which may exist already
    WRITE = enum.auto()  # creates the file, or truncates it
    AMEND = enum.auto()  # appends to it, or updates a part
    UPDATE = enum.auto()  # may change a part through native code, as a database does
    REPLACE = enum.auto()  # renames another file or folder to this name
    REMOVE = enum.auto()
    UNKNOWN = enum.auto()  # A program has been given this path, and may do anything or nothing.


@dataclass(frozen=True)
class FileEvent:
    change: Change
    path: str  # absolute, without symbolic links among its folders
    source: str = ""  # of REPLACE, if it is known
    appends: bool = False  # of AMEND: every write goes to the file's end
    is_detail: bool = False  # Only a journal needs to know, as of a write to an open file.


_AUDITED = "open", "os.mkdir", "os.rename", "os.remove", "os.rmdir", "os.link", "os.symlink"
_listeners: list[tuple[Callable[[FileEvent], None], bool]] = []
_thread = threading.local()


def listen(listener: Callable[[FileEvent], None], wants_details: bool = False) -> None:
    """The listener runs on the thread that makes the change, and is not told of its own changes."""
    if not _listeners:
        for name in _AUDITED:
            on_audit_event(name, partial(_audit, name))
    _listeners.append((listener, wants_details))


def is_muted() -> bool:
    return getattr(_thread, "is_muted", False)


@contextmanager
def muted() -> Iterator[None]:
    """Hides this thread's changes from the listeners."""
    was_muted = is_muted()
    _thread.is_muted = True
    try:
        yield
    finally:
        _thread.is_muted = was_muted


def announce(event: FileEvent) -> None:
    if is_muted() or not holds_data(event.path):
        return
    with muted():
        for listener, wants_details in _listeners:
            if wants_details or not event.is_detail:
                listener(event)


def holds_data(path: str) -> bool:
    """Locks and bytecode are left alone, since other processes use them too."""
    if path.startswith(("/proc/", "/sys/", "/dev/")):
        return path.startswith("/dev/shm/")
    return not path.endswith(".lock") and "/__pycache__" not in path


def open_paths() -> Iterator[str]:
    """Yields the files that this process holds open."""
    for descriptor in os.listdir("/proc/self/fd"):
        with suppress(OSError):
            yield os.readlink(f"/proc/self/fd/{descriptor}")


def is_open(path: str) -> bool:
    return path in open_paths()


def _resolve(path: Any, folder_descriptor: int) -> str:
    folder, name = os.path.split(os.fsdecode(path).rstrip("/"))
    if folder_descriptor >= 0:
        folder = os.path.join(f"/proc/self/fd/{folder_descriptor}", folder)
    return os.path.normpath(os.path.join(os.path.realpath(folder), name))


def _event_of_open(path: Any, flags: int) -> FileEvent | None:
    # tempfile opens a folder, with an opener that then creates the file.
    if isinstance(path, int) or not flags & (os.O_WRONLY | os.O_RDWR) or os.path.isdir(path):
        return None
    path = os.path.realpath(os.fsdecode(path))
    is_new = not flags & os.O_APPEND and not os.path.exists(path)
    if is_new and not flags & os.O_CREAT:  # The call will fail, and zipfile then makes the file.
        return FileEvent(Change.UPDATE, path, is_detail=True)
    if is_new or flags & os.O_TRUNC:
        return FileEvent(Change.WRITE, path)
    return FileEvent(Change.AMEND, path, appends=bool(flags & os.O_APPEND))


def _audit(name: str, *arguments: Any) -> None:
    try:
        if name == "open":
            event = _event_of_open(arguments[0], flags=arguments[2])
        elif name == "os.rename":
            source, target, source_folder, target_folder = arguments
            source = _resolve(source, source_folder)
            event = FileEvent(Change.REPLACE, _resolve(target, target_folder), source)
        elif name.endswith("link"):
            event = FileEvent(Change.REPLACE, _resolve(arguments[1], arguments[-1]), is_detail=True)
        else:
            change = Change.MAKE_FOLDER if name == "os.mkdir" else Change.REMOVE
            path = _resolve(arguments[0], arguments[-1])
            event = FileEvent(change, path, is_detail=name == "os.rmdir")
    except Exception:  # The call will reject its arguments itself, or Python is shutting down.
        return
    if event:
        announce(event)
