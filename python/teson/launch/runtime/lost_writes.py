"""Remembers the files that a main process has died in, and that no other worker has written.

The training goes on, since the script may well write such a file again. If it never does, the run
must not end with status 0.
"""

from __future__ import annotations

import json
import os
from pathlib import Path

from teson.common.file_events import muted

from . import notes
from .rollback import stamp_of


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
