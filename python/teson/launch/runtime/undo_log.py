"""Sets aside the files that a worker has created in a block in which it then died.

Scripts take a file that exists for a finished one, so the next worker must not find half of it.
"""

from __future__ import annotations

import functools
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import IO, Any

_SEPARATOR = b"\0"
_logs: list[tuple[IO[bytes], set[bytes]]] = []  # of the running blocks, with what each lists


def undo(log: IO[bytes]) -> list[str] | None:
    """Renames what the log lists, and returns the new names. None unless its writer has died."""
    log.seek(0)
    paths, moved = log.read().split(_SEPARATOR)[:-1], []
    for path in map(os.fsdecode, paths):
        folder, name = os.path.split(path)
        with suppress(OSError):  # It may have gone with its folder.
            os.rename(path, aside := f"{folder}/.{name}.interrupted-{os.urandom(4).hex()}")
            moved.append(aside)
    return moved if paths else None


@contextmanager
def recording(log: IO[bytes]) -> Iterator[None]:
    """Lists new files and folders in `log`, which is unbuffered. It is empty afterwards."""
    _install()
    log.write(_SEPARATOR)
    _logs.append(entry := (log, set[bytes]()))
    try:
        yield
    finally:
        _logs.remove(entry)
        _truncate(log, 0)


def noted(path: Any) -> Any:
    """Returns `path`, which is about to be written."""
    if _logs and (name := _name_of(path)) and not os.path.lexists(name):
        _logs[-1][0].write(name + _SEPARATOR)
        _logs[-1][1].add(name)
    return path


def _name_of(path: Any) -> bytes | None:
    """Lock files and bytecode are left alone, since other processes use them too."""
    if not isinstance(path, (str, bytes, os.PathLike)):
        return None
    name = os.path.abspath(os.fsencode(path))
    return None if name.endswith(b".lock") or b"/__pycache__" in name else name


def _truncate(log: IO[bytes], size: int) -> None:
    with suppress(OSError):  # as in a replay, which writes nothing
        log.truncate(size)


def _audit(event: str, arguments: Any) -> None:
    if not _logs:
        return
    if event == "os.mkdir" or (event == "open" and arguments[2] & os.O_CREAT):
        noted(arguments[0])
    elif event in ("os.remove", "os.rename", "shutil.rmtree"):
        name, (log, created) = _name_of(arguments[0]), _logs[-1]
        if name and name not in created and os.path.lexists(name):
            _truncate(log, len(_SEPARATOR))  # What was made from it cannot be made again.


@functools.cache
def _install() -> None:
    sys.addaudithook(_audit)
