"""Lets a call's lines reach a log once, although every worker and every replay runs the call."""

from __future__ import annotations

import ctypes
import fcntl
import gc
import io
import os
import stat
import sys
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import IO, Any, NamedTuple

from teson.common.file_events import muted
from teson.launch.compat import Original
from teson.launch.files import appends as unguarded_appends
from teson.launch.files.interception import intercepting, paths_in
from teson.launch.files.one_writer import writer

_LIBC = ctypes.CDLL(None, use_errno=True)
_MFD_CLOEXEC = 1
_STREAMS = (io.TextIOWrapper, io.BufferedWriter, io.FileIO)
# These modules only pass a call of `open` on.
_PASSING_ON = ("pathlib", "teson.common.dependency", "teson.launch.files.repeats")


class _Log(NamedTuple):
    path: str
    flags: int
    is_diverted: bool = False


def _file_in_memory() -> int:
    """Returns a new descriptor. conda's builds of Python lack `os.memfd_create`."""
    descriptor: int = _LIBC.memfd_create(b"log", _MFD_CLOEXEC)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor


class _Scratch:
    """Takes the writes to one file. It is as long as that file, since a CSV writer may add a header
    to an empty one."""

    def __init__(self, path: str) -> None:
        self._path = path
        self.descriptor = _file_in_memory()
        weakref.finalize(self, os.close, self.descriptor)
        self._start = os.path.getsize(path)
        os.ftruncate(self.descriptor, self._start)
        os.lseek(self.descriptor, 0, os.SEEK_END)

    def write_missing(self) -> None:
        """Appends its lines to the real file, unless the last leader has done so."""
        size = max(os.fstat(self.descriptor).st_size - self._start, 0)
        lines = os.pread(self.descriptor, size, self._start)
        with muted(), open(os.open(self._path, os.O_RDWR | os.O_APPEND), "r+b") as file:
            file.seek(max(file.seek(0, os.SEEK_END) - size, 0))
            if file.read() != lines:
                file.write(lines)


class Appends:
    """Diverts the *logs*: the files that a call opens to append, and those that stay open to write.

    Only the leader writes to the real files, except in a round, where each item runs on one worker.
    A replay writes nothing. But a file that the replay rewrites, creates, moves or removes is built
    again, line by line."""

    def __init__(self, leads: Callable[[], bool]) -> None:
        self._leads = leads
        self._logs = weakref.WeakKeyDictionary[IO[Any], _Log]()
        self._scratches: dict[str, _Scratch] = {}  # by path, since the last round
        self._rebuilt: set[str] = set()
        self._is_replay = False
        self._is_in_round = False

    def find_open_logs(self) -> None:
        """Takes the logs that the constructor or an import has opened, as `logging` does."""
        if writer.current:
            writer.current.unguarded.release()
        streams = (each for each in gc.get_objects() if type(each) in _STREAMS)
        for stream in streams:
            with suppress(OSError, ValueError):  # It is closed, or has no descriptor.
                if isinstance(stream.name, (str, os.PathLike)) and stream.fileno() > 2:
                    is_log = type(stream) is io.TextIOWrapper or "a" in stream.mode
                    if is_log and self._add(stream) and not self._logs[stream].flags & os.O_APPEND:
                        self._rebuilt.add(self._logs[stream].path)  # It has just been emptied.

    @contextmanager
    def in_call(self, is_replay: bool) -> Iterator[None]:
        self._is_replay = is_replay
        self._point_all()
        try:
            with intercepting(self._open, self._change if is_replay else None):
                yield
        finally:
            self._flush()

    @contextmanager
    def in_round(self) -> Iterator[None]:
        self._is_in_round = True
        self._point_all()
        try:
            yield
        finally:
            self._is_in_round = False
            self.settle()
            self._point_all()

    def settle(self) -> None:
        """Follows a round. If the leader has changed, its last lines may be missing."""
        for scratch in self._scratches.values() if self._leads() and not self._is_replay else ():
            with suppress(OSError):  # The file has been removed.
                scratch.write_missing()
        self._scratches = {}

    def _open(
        self, original: Original, file: Any, mode: str = "r", *others: object, **keywords: object
    ) -> object:
        if isinstance(file, int) or not set(mode) & set("wax+") or _is_own_open():
            return original(file, mode, *others, **keywords)
        only_appends = "a" in mode and "+" not in mode
        if self._is_replay and not (only_appends and os.path.isfile(file)):
            self._rebuilt.add(os.path.realpath(os.fsdecode(file)))
        stream = original(file, mode, *others, **keywords)
        if only_appends and self._add(stream):
            self._point(stream)
        return stream

    def _change(self, original: Original, *arguments: Any, **keywords: object) -> object:
        paths = (x for x in paths_in(arguments, keywords) if isinstance(x, (str, os.PathLike)))
        self._rebuilt.update(os.path.realpath(each) for each in paths)
        return original(*arguments, **keywords)

    def _add(self, stream: IO[Any]) -> bool:
        """Leaves pipes and devices alone, and files that the actor may read back."""
        descriptor = stream.fileno()
        flags = fcntl.fcntl(descriptor, fcntl.F_GETFL)
        status = os.fstat(descriptor)
        if stream.readable() or not stat.S_ISREG(status.st_mode) or not status.st_nlink:
            return False
        self._logs[stream] = _Log(_path_of(descriptor), os.O_WRONLY | flags & os.O_APPEND)
        unguarded_appends.current.forget(self._logs[stream].path)
        return True

    def _open_logs(self) -> list[IO[Any]]:
        return [each for each in self._logs if not each.closed]

    def _flush(self) -> None:
        for stream in self._open_logs():
            with suppress(OSError):  # The actor will meet a full disk itself.
                stream.flush()

    def _point_all(self) -> None:
        self._flush()
        for stream in self._open_logs():
            self._point(stream)

    def _point(self, stream: IO[Any]) -> None:
        """Points a log's descriptor at its real file, or at that file's scratch."""
        log = self._logs[stream]
        descriptor = stream.fileno()
        path = log.path if log.is_diverted else _path_of(descriptor)
        is_repeated = self._is_replay and path not in self._rebuilt
        is_diverted = is_repeated or not (self._leads() or self._is_in_round)
        with suppress(FileNotFoundError):  # Nobody will read a file that has been removed.
            if is_diverted:
                if path not in self._scratches:
                    self._scratches[path] = _Scratch(path)
                os.dup2(self._scratches[path].descriptor, descriptor, inheritable=False)
            elif log.is_diverted:
                with muted():
                    real = os.open(path, log.flags)
                os.dup2(real, descriptor, inheritable=False)
                os.close(real)
                os.lseek(descriptor, 0, os.SEEK_END)
            self._logs[stream] = _Log(path, log.flags, is_diverted)


def _path_of(descriptor: int) -> str:
    return os.readlink(f"/proc/self/fd/{descriptor}")


def _is_own_open() -> bool:
    """Whether Tesón itself is opening a file, such as a list to which every worker adds."""
    frame = sys._getframe(2)
    while frame.f_back and str(frame.f_globals.get("__name__")).startswith(_PASSING_ON):
        frame = frame.f_back
    return str(frame.f_globals.get("__name__")).startswith("teson.")
