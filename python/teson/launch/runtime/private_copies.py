"""Lets a restart read back what it writes to a spared file, if the run has rewritten that file.

The real file may then hold a later stage's data. One that was written only once is better than a
copy, which a restart may have made from untrained weights.
"""

from __future__ import annotations

import os
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Callable

from teson.common.file_events import muted

_copies: dict[str, str] = {}  # by real path
_rules: list[Callable[[str], bool]] = []


@contextmanager
def keeping(is_rewritten: Callable[[str], bool]) -> Iterator[None]:
    """Surrounds the way to the saved step, and deletes the copies afterwards."""
    _rules.append(is_rewritten)
    try:
        yield
    finally:
        _rules.remove(is_rewritten)
        with muted():
            while _copies:
                shutil.rmtree(os.path.dirname(_copies.popitem()[1]), ignore_errors=True)


def find(file: Any) -> str | None:
    """Returns the path of this file's copy, if it has one."""
    is_path = isinstance(file, (str, os.PathLike))
    return _copies.get(os.path.realpath(file)) if _copies and is_path else None


@muted()
def make(file: Any) -> str | None:
    """Returns where to write a new version of this spared file, or None if it needs no copy."""
    path = os.path.realpath(file)
    if path not in _copies and any(rule(path) for rule in _rules):
        _copies[path] = os.path.join(tempfile.mkdtemp(prefix="teson-"), os.path.basename(path))
    return _copies.get(path)


@muted()
def open_descriptor(file: Any, flags: int) -> int:
    """Opens the copy, or else a nameless file, since /dev/null cannot be synced or mapped."""
    copy = make(file) if flags & os.O_TRUNC else find(file)
    if copy:
        return os.open(copy, flags, 0o600)
    with tempfile.TemporaryFile() as nameless:
        return os.dup(nameless.fileno())
