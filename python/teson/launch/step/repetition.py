"""Keeps an item that is computed again from repeating the changes that the census cannot undo."""

from __future__ import annotations

import io
import logging
import os
import tempfile
import weakref
from collections.abc import Iterable, Iterator, MutableMapping
from contextlib import ExitStack, contextmanager, suppress
from typing import IO, Any

import numpy

from teson.common.file_events import muted
from teson.launch.compat import PYTHON
from teson.launch.state.holders import WHOLE, Array
from teson.launch.state.values import is_ordinary


class Backup:
    """A copy of the tensors, arrays and dicts in a value, which can be put back in place."""

    def __init__(self, value: object) -> None:
        self._copies: list[tuple[Any, Any]] = []
        pending: list[Any] = [value]
        for each in pending:
            if is_ordinary(each) and not each.requires_grad:
                self._copies.append((each, each.clone()))
            elif type(each) is numpy.ndarray and each.flags.writeable:
                self._copies.append((each, each.copy()))
            elif isinstance(each, MutableMapping):
                self._copies.append((each, dict(each)))
                pending += each.values()
            elif isinstance(each, (list, tuple)):
                pending += each

    def restore(self) -> None:
        for original, copy in self._copies:
            if type(copy) is dict:
                original.clear()
                original.update(copy)
            else:
                Array(original).assign(WHOLE, copy)


@contextmanager
def without_logs(objects: Iterable[Any]) -> Iterator[None]:
    """Drops what the block logs, appends to a file, or writes to a text file among `objects`.

    Other writes do happen, since the block may read them back, or hand them to a program."""

    def open_file(original: Any, file: object, mode: str = "r", *rest: Any, **options: Any) -> Any:
        stream = original(file, mode, *rest, **options)
        if "a" in mode:
            stack.enter_context(_silenced(stream))
        return stream

    with ExitStack() as stack:
        stack.callback(logging.disable, logging.root.manager.disable)
        logging.disable(logging.ERROR)
        for each in objects:
            # A compressed stream would be corrupted by a gap.
            if type(each) is io.TextIOWrapper and type(each.buffer) is io.BufferedWriter:
                with suppress(OSError, ValueError):  # It is closed.
                    stack.enter_context(_silenced(each))
        for path in ("builtins:open", "io:open"):
            stack.enter_context(PYTHON.wrapping(path, open_file))
        yield


@contextmanager
def _silenced(stream: IO[Any]) -> Iterator[None]:
    descriptor = stream.fileno()
    if stream.readable() or not stream.seekable():  # The block may depend on what it writes.
        yield
        return
    stream.flush()
    real = os.dup(descriptor)
    # A block that opens its log for each line must not run out of descriptors.
    close_real = weakref.finalize(stream, os.close, real)
    stream = weakref.proxy(stream)
    with muted(), tempfile.TemporaryFile() as nameless:  # /dev/null cannot be synced.
        os.dup2(nameless.fileno(), descriptor)
    try:
        yield
    finally:
        if close_real.alive and not stream.closed:
            stream.flush()
            os.dup2(real, descriptor)
        close_real()
