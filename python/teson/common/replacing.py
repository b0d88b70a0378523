"""Replaces a file atomically."""

from __future__ import annotations

import json
import os
import pathlib
from collections.abc import Iterator
from contextlib import contextmanager
from typing import BinaryIO


@contextmanager
def replacing(path: pathlib.Path, *, is_shared: bool = False) -> Iterator[BinaryIO]:
    """A file that takes the place of `path` once it is complete and on disk.

    `is_shared`: other processes may write it at the same time. A sole writer instead overwrites
    what a killed one has left.
    """
    path.parent.mkdir(parents=True, exist_ok=True)
    name = f".{path.name}.{os.getpid()}" if is_shared else f"{path.name}.unfinished"
    unfinished = path.with_name(name)
    try:
        with unfinished.open("wb") as file:
            yield file
            file.flush()
            os.fsync(file.fileno())
        unfinished.replace(path)
    finally:
        unfinished.unlink(missing_ok=True)


def write_json(path: pathlib.Path, value: object, *, is_shared: bool = False) -> None:
    """Replaces `path` with the JSON of `value`, as `replacing` does."""
    with replacing(path, is_shared=is_shared) as file:
        file.write(json.dumps(value).encode())
