"""Gives a log one writer where a test of the rank is true on every worker.

After `path = "log" if rank == 0 else None`, all workers reach the code that appends to `path`, and
that code has no guard. So in such a script, only the leader writes the *common lines*: those from
code that all workers run. The other workers hold their copies until the next round, in case the
leader dies, or writes to a file of another name.
"""

from __future__ import annotations

import io
import os
import shutil
import struct
import tempfile
import weakref
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import IO, Any

from teson.common.file_events import muted
from teson.launch.files import appends
from teson.launch.files.unshared import UnsharedPaths
from teson.launch.runtime import notes, process

from . import turns

# A log's note has the number of rounds before its latest common lines, and their size in bytes.
_NOTE = struct.Struct("qq")


class CommonLines:
    """Watches the text files that the script opens for appending."""

    def __init__(self, run_dir: str) -> None:
        self._unshared = UnsharedPaths(run_dir)
        self._rounds = 0
        self._written = Counter[str]()  # bytes since the last round, by path
        self._held: dict[str, IO[bytes]] = {}
        self._own: set[str] = set()  # the logs that no leader writes, such as another host's
        self._note = "", -1  # a log's path, and the descriptor of its note
        process.worker().round_listeners.append(self._end_round)

    def watch(self, stream: IO[Any]) -> None:
        if type(stream) is io.TextIOWrapper and stream.seekable() and type(stream.name) is not int:
            path = os.path.realpath(os.fsdecode(stream.name))
            if path not in self._unshared:
                appends.current.forget(path)
                stream.reconfigure(write_through=True)
                buffer = weakref.ref(stream.buffer)
                stream.buffer.__dict__["write"] = partial(self._write, buffer, path)

    def _write(self, reference: Callable[[], Any], path: str, data: bytes) -> object:
        buffer = reference()
        write = partial(type(buffer).write, buffer)
        runner = turns.runner_if_any()
        if path in self._own or not turns.runs_everywhere(runner):
            return write(data)
        if not appends.current.rank_test:
            appends.current.grown.add(path)
            return write(data)
        if runner and not runner.is_live:  # An earlier worker has written these lines.
            return len(data)
        if not (turns.leads(runner) if runner else process.worker().is_first_worker):
            return self._hold(path, data)
        self._release(path, leads=True)
        self._written[path] += write(data)
        buffer.flush()
        os.pwrite(self._open_note(path), _NOTE.pack(self._rounds, self._written[path]), 0)
        return len(data)

    @muted()
    def _hold(self, path: str, data: bytes) -> int:
        if path not in self._held:
            self._held[path] = tempfile.SpooledTemporaryFile(max_size=1 << 20)
        return self._held[path].write(data)

    def _open_note(self, path: str, flags: int = 0) -> int:
        """Returns a descriptor that stays open until the next round, or the next log's line."""
        if flags or self._note[0] != path:
            self._close_note()
            with muted():
                note = notes.path_of(("common lines", path), per_session=True)
                note.parent.mkdir(exist_ok=True)
                self._note = path, os.open(note, os.O_WRONLY | os.O_CREAT | flags, 0o600)
        return self._note[1]

    def _close_note(self) -> None:
        if self._note[0]:
            os.close(self._note[1])
            self._note = "", -1

    def _end_round(self, rounds: int, leads: bool) -> None:
        for path in list(self._held):
            self._release(path, leads)
        self._close_note()
        self._written.clear()
        self._rounds = rounds

    def _release(self, path: str, leads: bool) -> None:
        """Writes the held lines that no other worker has written, and drops the others."""
        if path not in self._held:
            return
        with self._held.pop(path) as held:
            self._written[path] = held.tell()
            if (start := self._first_unwritten(path, leads)) is not None:
                held.seek(start)
                with open(path, "ab") as log:
                    shutil.copyfileobj(held, log)
        appends.current.forget(path)

    def _first_unwritten(self, path: str, leads: bool) -> int | None:
        try:
            os.write(self._open_note(path, os.O_EXCL), _NOTE.pack(self._rounds, 0))
        except FileExistsError:
            note = notes.path_of(("common lines", path), per_session=True).read_bytes()
            rounds, size = _NOTE.unpack(note.ljust(_NOTE.size, b"\0"))
            if not leads or rounds > self._rounds:
                return None
            return int(size) if rounds == self._rounds else 0
        if not leads:
            self._own.add(path)
        return 0
