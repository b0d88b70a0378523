"""Remembers the files that a worker has died in, and that no other worker has made whole.

The training goes on, since the script may well write such a file again. If it never does, the run
must not end with status 0.
"""

from __future__ import annotations

import json
import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from teson.common.file_events import muted
from teson.common.journal.databases import stamp_of
from teson.common.journal.journal import name_of
from teson.launch.runtime import notes

_written: set[str] = set()  # the files that this process's script has written without a guard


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


def expect(path: str) -> None:
    """The script counts on this file, which one of the workers writes without a guard."""
    _written.add(path)


@muted()
def begin(path: str) -> Callable[[], None]:
    """Call this before this worker writes a file for all workers, and its result after the write.

    A file's note names the worker that has truncated it last, on whom the file then depends."""
    note = _running_saves() / name_of(path)
    text = os.fsencode(f"{path}\0{os.urandom(8).hex()}")
    with suppress(OSError):  # The script's write must not fail for want of a note.
        note.parent.mkdir(parents=True, exist_ok=True)
        note.write_bytes(text)

    @muted()
    def end() -> None:
        with suppress(OSError):
            if note.read_bytes() == text:
                note.unlink()

    return end


def damaged() -> list[str]:
    """Returns this worker's files that another worker has truncated, and then died in.

    Call this once all workers have ended the script."""
    paths = set()
    for note in _running_saves().glob("*"):
        with suppress(OSError):
            paths.add(os.fsdecode(note.read_bytes()).partition("\0")[0])
    return [os.path.relpath(path) for path in sorted(paths & _written) if os.path.exists(path)]
