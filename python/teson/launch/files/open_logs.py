"""Keeps a log intact that every worker has opened, as with `log = open("log.csv", "w")`.

Each worker has its own file offset. A line that all workers write lands at the same offset, and so
appears once. After a line that only the leader writes, the other workers' offsets are behind. Every
worker therefore seeks to the file's end as an item begins, when all workers are in the same round.
"""

from __future__ import annotations

import fcntl
import io
import logging
import os
import tempfile
import threading
import weakref
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import IO, Any, TextIO

from teson.common.file_events import muted
from teson.common.journal import open_files
from teson.launch.compat import Original
from teson.launch.runtime.journals.recording import unaligned

from .interception import intercepting

# A restarted worker opens these files for appending instead of truncating them, until `align`.
reopened = weakref.WeakSet[IO[Any]]()


class OpenLogs:
    """The text files that the script holds open for writing while it trains."""

    def __init__(self) -> None:
        # Each log maps to the offset at which `align` last left it, or to None before that.
        self._offsets: weakref.WeakKeyDictionary[TextIO, int | None] = weakref.WeakKeyDictionary()
        self._positioned = weakref.WeakSet[object]()  # the buffers in which the script has sought
        self._silence = ExitStack()

    def add(self, objects: Iterable[object]) -> None:
        """Starts to track the open text files among `objects`."""
        for log in logs_among(objects):
            # Standard output and error are each worker's own.
            if log.fileno() > 2 and log not in self._offsets:
                self._offsets[log] = None
                vars(log.buffer)["seek"] = partial(self._on_seek, weakref.ref(log.buffer))

    def _on_seek(self, buffer: Callable[[], Any], *arguments: int) -> int:
        """Stops moving to the end of a file once the script chooses its own offsets in it."""
        self._positioned.add(buffer())
        return io.BufferedWriter.seek(buffer(), *arguments)

    def flush(self, is_repeating: bool) -> None:
        """Flushes the logs, so that a crash loses no line. `is_repeating` discards later writes."""
        self._silence.close()
        open_files.flush()
        for log in logs_among(self._offsets):
            with suppress(OSError):  # The script will meet a full disk itself.
                if self._offsets[log] is not None:  # Before `align`, a worker may still open it.
                    log.flush()
                if is_repeating:
                    self._silence.enter_context(silenced(log))

    @contextmanager
    def without_appends(self) -> Iterator[None]:
        """Discards what the block writes to logs in append mode, where each line would repeat."""
        with ExitStack() as stack:
            for log in logs_among(list(self._offsets)):
                if fcntl.fcntl(log, fcntl.F_GETFL) & os.O_APPEND:
                    stack.enter_context(silenced(log))
            yield

    def align(self) -> list[str]:
        """Seeks to each log's end. Returns the names of logs where this worker overwrote text."""
        damaged = []
        while unaligned:
            open_files.streams.add(unaligned.pop())
        for log in logs_among(list(self._offsets)):
            flags = fcntl.fcntl(log, fcntl.F_GETFL)
            if log in reopened:
                flags &= ~os.O_APPEND
                fcntl.fcntl(log, fcntl.F_SETFL, flags)
            if flags & os.O_APPEND or log.buffer in self._positioned:
                self._offsets[log] = 0
                continue
            own = log.tell()
            end = type(log.buffer).seek(log.buffer, 0, os.SEEK_END)
            if own < end and self._offsets[log] not in (None, own):
                damaged.append(str(log.name))
            self._offsets[log] = end
        return damaged


def logs_among(objects: Iterable[object]) -> Iterator[TextIO]:
    """Yields the open, write-only text files, except compressed files, which a seek would break."""
    for each in objects:
        if type(each) is io.TextIOWrapper and type(each.buffer) is io.BufferedWriter:
            if not each.closed and each.seekable():
                yield each


@contextmanager
def silenced(stream: IO[Any]) -> Iterator[None]:
    """Discards what the block writes to `stream`, if that is a write-only regular file."""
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


@contextmanager
def without_logs(objects: Iterable[Any], has_threads: bool = False) -> Iterator[None]:
    """Drops what the block logs, appends to a file, or writes to a text file among `objects`.

    Other files are still written, since the block may read them back or pass them to a program.
    If the script `has_threads`, those keep their lines."""
    own = threading.get_ident()
    make_record = logging.getLogRecordFactory()

    def is_own() -> bool:
        return not has_threads or threading.get_ident() == own

    def make_hidden_record(*arguments: Any, **keywords: Any) -> logging.LogRecord:
        record = make_record(*arguments, **keywords)
        if is_own() and (record.levelno or 0) <= logging.ERROR:
            record.levelno = -1  # This is below the level of any handler.
        return record

    def open_file(
        original: Original, file: object, mode: str = "r", *rest: object, **options: object
    ) -> object:
        stream = original(file, mode, *rest, **options)
        if "a" in mode and is_own():
            stack.enter_context(silenced(stream))
        return stream

    with ExitStack() as stack:
        stack.callback(logging.setLogRecordFactory, make_record)
        logging.setLogRecordFactory(make_hidden_record)
        for each in logs_among(objects):
            stack.enter_context(silenced(each))
        stack.enter_context(intercepting(open_file))
        yield
