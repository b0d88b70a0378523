"""Sends what a script prints to the controller, so that the terminal shows each line once.

Outside items, all workers print the same lines, so only the leader sends these lines. The other
workers hold on to their latest lines, in case the leader dies before sending. Each worker's log
file has all of that worker's lines.
"""

from __future__ import annotations

import collections
import ctypes
import os
import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any, NamedTuple, TextIO

_ESCAPE = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]|\0")
_LINE_MAX = 64 << 10
_HELD_MAX = 1000


class _Line(NamedTuple):
    place: list[int]
    is_error: bool
    text: bytes


class Output:
    """Takes over sys.stdout and sys.stderr, and decides which lines go to the controller."""

    def __init__(self, library: ctypes.CDLL) -> None:
        self._library = library
        self._speaks = False
        self._process = os.getpid()
        # This is a job::PrintedLine::Place: the incarnation, the rounds so far, and lines since.
        self._place = [0, 0, 0]
        self._held: collections.deque[_Line] = collections.deque(maxlen=_HELD_MAX)
        self._in_item: bool | None = False  # None means that the item is an audit.
        self.is_replaying = False
        self._streams = _Tee(sys.stdout, self, False), _Tee(sys.stderr, self, True)
        sys.stdout, sys.stderr = self._streams

    def end_lines(self) -> None:
        """Passes on the last line of each stream, if it lacks a newline."""
        for stream in self._streams:
            stream.end_line()

    def move_on(self, incarnation: int, rounds: int, leads: bool) -> None:
        """Notes the job's progress. A leader sends held lines, and other workers drop old lines."""
        self._speaks = leads
        while self._held and (leads or self._held[0].place[1] + 1 < rounds):
            line = self._held.popleft()
            if leads:
                self._send(*line)
        if self._place[:2] != [incarnation, rounds]:
            self._place = [incarnation, rounds, 0]

    @contextmanager
    def item(self, is_audit: bool) -> Iterator[None]:
        """Surrounds an item. This worker sends the item's lines itself, except in an audit."""
        self._in_item = None if is_audit else True
        try:
            yield
        finally:
            self._in_item = False

    @contextmanager
    def aside(self) -> Iterator[None]:
        """Surrounds lines that only this worker prints, and that are shown in any case."""
        before = (self.is_replaying, self._in_item)
        self.is_replaying = False
        self._in_item = True
        try:
            yield
        finally:
            self.is_replaying, self._in_item = before

    def print_traceback(self, text: str) -> None:
        """Writes a traceback to the log. The terminal shows only the first of its kind."""
        with self.aside():
            self.take(True, text.rstrip()[-_LINE_MAX:])
            self.is_replaying = True
            sys.stderr.write(text)

    def take(self, is_error: bool, line: str) -> None:
        """Sends, holds or drops a complete line of standard output or standard error."""
        if self.is_replaying or self._in_item is None or os.getpid() != self._process:
            return
        text = _ESCAPE.sub("", line).expandtabs().encode(errors="replace")
        if self._in_item:
            self._send(None, is_error, text)
            return
        self._place[2] += 1
        if self._speaks:
            self._send(self._place, is_error, text)
        else:
            self._held.append(_Line(self._place.copy(), is_error, text))

    def _send(self, place: list[int] | None, is_error: bool, text: bytes) -> None:
        self._library.teson_script_print(place and (ctypes.c_uint64 * 3)(*place), is_error, text)


class _Tee:
    """A text stream that writes to the worker's log, and passes complete lines to an Output."""

    def __init__(self, stream: TextIO, output: Output, is_error: bool) -> None:
        self._stream = stream
        self._output = output
        self._is_error = is_error
        self._open_line = ""

    def write(self, text: str) -> int:
        with suppress(OSError):  # A full disk costs lines of the log, and not the worker.
            self._stream.write(text)
        *lines, rest = (self._open_line + text).split("\n")
        # Only the last state of a progress bar is shown.
        start = rest.rstrip("\r").rfind("\r") + 1
        self._open_line = rest[start:][:_LINE_MAX]
        for line in lines:
            _, _, visible = line.rstrip("\r").rpartition("\r")
            self._output.take(self._is_error, visible[:_LINE_MAX])
        return len(text)

    def flush(self) -> None:
        with suppress(OSError):
            self._stream.flush()

    def end_line(self) -> None:
        if self._open_line:
            self._output.take(self._is_error, self._open_line.rstrip("\r"))

    def writelines(self, lines: list[str]) -> None:
        self.write("".join(lines))

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)
