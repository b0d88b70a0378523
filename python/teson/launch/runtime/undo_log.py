"""Removes the files that a worker has created in a block in which it then died.

Scripts take a file that exists for a finished one, so the next worker must not find half of it.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import IO, Any

from teson.launch.compat import PYTHON

_SEPARATOR = b"\0"
_logs: list[IO[bytes]] = []  # of the running blocks


def undo(log: IO[bytes]) -> bool:
    """Removes what the log lists. Returns whether its last writer has died."""
    log.seek(0)
    paths = log.read().split(_SEPARATOR)[:-1]
    for path in reversed(paths):
        with suppress(OSError):
            (os.rmdir if os.path.isdir(path) else os.unlink)(path)
    return bool(paths)


@contextmanager
def recording(log: IO[bytes]) -> Iterator[None]:
    """Lists new files and folders in `log`, which is unbuffered. It is empty afterwards."""

    def open_file(original: Any, file: Any, mode: str = "r", *others: Any, **keywords: Any) -> Any:
        return original(noted(file) if set(mode) & set("wax") else file, mode, *others, **keywords)

    def make_folder(original: Any, path: Any, *others: Any, **keywords: Any) -> None:
        original(noted(path), *others, **keywords)

    log.write(_SEPARATOR)
    _logs.append(log)
    try:
        with PYTHON.wrapping("builtins:open", open_file), PYTHON.wrapping("io:open", open_file):
            with PYTHON.wrapping("os:mkdir", make_folder):
                yield
    finally:
        _logs.remove(log)
        with suppress(OSError):  # as in a replay, which writes nothing
            log.truncate(0)


def noted(path: Any) -> Any:
    """Returns `path`, which is about to be written. Lock files stay, as others may hold them."""
    if _logs and isinstance(path, (str, bytes, os.PathLike)) and not os.path.lexists(path):
        if not (name := os.path.abspath(os.fsencode(path))).endswith(b".lock"):
            _logs[-1].write(name + _SEPARATOR)
    return path
