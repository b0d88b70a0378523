"""Remembers the files that a worker has died in, and that no other worker has made whole.

The training goes on, since the script may well write such a file again. If it never does, the run
must not end with status 0.
"""

from __future__ import annotations

import json
import os
import zipfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from teson.common.file_events import muted

from . import notes, process
from .rollback import stamp_of

_saved: set[str] = set()  # the files that this process has written with torch.save


def _list() -> Path:
    return notes.path_of("lost writes", per_session=False)


@muted()
def add(path: str) -> None:
    """Call this once the half-written file has been taken back."""
    _list().parent.mkdir(exist_ok=True)
    with _list().open("a") as file:
        file.write(json.dumps([path, stamp_of(path)]) + "\n")


def remaining() -> list[str]:
    """Returns the files that the script has not written since."""
    lines = _list().read_text().split("\n")[:-1] if _list().exists() else []
    stamps = dict(map(json.loads, lines))
    return [os.path.relpath(path) for path, stamp in stamps.items() if stamp_of(path) == stamp]


def _running_saves() -> Path:
    return notes.path_of("running saves", per_session=False).with_suffix("")


@contextmanager
def saving(file: object) -> Iterator[None]:
    """Surrounds a `torch.save`, and leaves a note if this worker dies in it."""
    if not (process.current and process.current.has_peers and isinstance(file, (str, os.PathLike))):
        yield
        return
    note = _running_saves() / os.urandom(8).hex()
    _saved.add(path := os.path.realpath(file))
    with muted(), suppress(OSError):  # The script's write must not fail for want of a note.
        note.parent.mkdir(parents=True, exist_ok=True)
        note.write_bytes(os.fsencode(path))
    try:
        yield
    finally:
        with muted(), suppress(OSError):
            note.unlink()


def damaged_saves() -> list[str]:
    """Returns this worker's saves that another worker has truncated, and then died in.

    Without a guard, all workers write the same file. Call this once they have ended the script."""
    paths = set()
    for note in _running_saves().glob("*"):
        with suppress(OSError):
            paths.add(os.fsdecode(note.read_bytes()))
    return [os.path.relpath(path) for path in sorted(paths & _saved) if _is_damaged(path)]


def _is_damaged(path: str) -> bool:
    """`torch.save` writes a ZIP archive, which has a checksum for each tensor."""
    try:
        with zipfile.ZipFile(path) as archive:
            return archive.testzip() is not None
    except zipfile.BadZipFile:
        return True
    except OSError:  # The script has removed the file since.
        return False
