"""Keeps an item that is computed again from repeating the changes that the census cannot undo."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator, MutableMapping
from contextlib import ExitStack, contextmanager
from typing import Any

import numpy

from teson.launch.compat import PYTHON, Original
from teson.launch.runtime.open_logs import logs_among, silenced
from teson.launch.state.holders import WHOLE, Array
from teson.launch.state.values import is_ordinary


class Backup:
    """A copy of the tensors, arrays and dicts in a value, which can be put back in place."""

    def __init__(self, value: object) -> None:
        self._copies: list[tuple[Any, Any]] = []
        pending: list[Any] = [value]
        seen = {}  # It keeps them alive, so that no others get their ids.
        for each in pending:
            if id(each) in seen:
                continue
            seen[id(each)] = each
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

    def open_file(
        original: Original, file: object, mode: str = "r", *rest: object, **options: object
    ) -> object:
        stream = original(file, mode, *rest, **options)
        if "a" in mode:
            stack.enter_context(silenced(stream))
        return stream

    with ExitStack() as stack:
        stack.callback(logging.disable, logging.root.manager.disable)
        logging.disable(logging.ERROR)
        for each in logs_among(objects):
            stack.enter_context(silenced(each))
        for path in ("builtins:open", "io:open"):
            stack.enter_context(PYTHON.wrapping(path, open_file))
        yield
