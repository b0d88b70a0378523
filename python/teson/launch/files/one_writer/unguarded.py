"""Gives a file one writer where all workers write it, outside any guarded block.

Several writers would tear a file whose contents differ, as with a time, and truncate it under a
worker that reads it back. So the first worker to reach a write *owns* it. The others discard their
data, and wait for the file. A file with a name of one worker's own simply has no other claimant.

Each write has four bytes in one shared file, on which its owner holds locks. The locks end with
their process, so nobody relies on a dead owner.
"""

from __future__ import annotations

import enum
import errno
import fcntl
import hashlib
import os
import struct
import tempfile
import time
from collections import Counter, deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import IO, Any

from teson.common.file_events import Change, FileEvent, muted
from teson.common.journal.open_files import raw_file_of
from teson.launch.compat import Original
from teson.launch.runtime.call_site import script_location
from teson.launch.runtime.journals import lost_writes
from teson.launch.runtime.journals.unfinished import call_at_close

from .. import results

_POLL_SECONDS = 0.005
_CLAIMS_MAX = 1024  # A worker that is more writes behind repeats them, after their owner.
_FLOCK = struct.Struct("hhqqi4x")  # struct flock: the type, whence, start, length and process


class _Byte(enum.IntEnum):
    WRITING = 0
    CLAIMED = 1  # until the next round, which all workers have reached
    IN_PLACE = 2  # while the owner may yet rename the file
    RENAMED = 3


class _Write:
    """One worker's part in one write."""

    def __init__(self, locks: IO[bytes], key: object, path: str) -> None:
        self._locks = locks
        digest = hashlib.blake2b(repr(key).encode(), digest_size=7).digest()
        self._start = len(_Byte) * int.from_bytes(digest)
        self._path = path
        self._end_note: Callable[[], None] | None = None
        self.is_own = False

    def claim(self) -> bool:
        """Returns whether this worker is to write the file."""
        lost_writes.expect(self._path)
        if not self._lock(_Byte.WRITING, fcntl.LOCK_EX):
            return False
        if self.has_other_owner():
            # Some worker may have removed the file, which this one has yet to read.
            if os.path.exists(self._path) or self._is_held(_Byte.RENAMED):
                self.unlock(_Byte.WRITING)
                return False
        self._lock(_Byte.CLAIMED, fcntl.LOCK_SH)
        self._lock(_Byte.IN_PLACE, fcntl.LOCK_SH)
        self._end_note = lost_writes.begin(self._path)
        self.is_own = True
        return True

    def end(self) -> None:
        if self._end_note:
            self._end_note()
            self._end_note = None
        self.unlock(_Byte.WRITING)

    def await_file(self) -> None:
        """The owner has yet to create a missing file, or else writes to one that has gone."""
        while self._is_held(_Byte.WRITING) and not os.path.exists(self._path):
            time.sleep(_POLL_SECONDS)

    @contextmanager
    def renaming(self) -> Iterator[None]:
        """A worker that finds the file missing must already be able to tell why."""
        self._lock(_Byte.RENAMED, fcntl.LOCK_SH)
        try:
            yield
        finally:
            self.unlock(_Byte.IN_PLACE)

    def has_other_owner(self) -> bool:
        return not self.is_own and self._is_held(_Byte.CLAIMED)

    def wait(self, byte: _Byte) -> None:
        while self._is_held(byte):
            time.sleep(_POLL_SECONDS)

    def unlock(self, *held: _Byte) -> None:
        for byte in held:
            with suppress(OSError):
                fcntl.lockf(self._locks, fcntl.LOCK_UN, 1, self._start + byte)

    def _is_held(self, byte: _Byte) -> bool:
        """Whether another process has a lock on the byte."""
        query = _FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, self._start + byte, 1, 0)
        with suppress(OSError):
            kind: int = _FLOCK.unpack(fcntl.fcntl(self._locks, fcntl.F_GETLK, query))[0]
            return kind != fcntl.F_UNLCK
        return False

    def _lock(self, byte: _Byte, kind: int) -> bool:
        """On a file system without locks, every worker owns every write."""
        try:
            fcntl.lockf(self._locks, kind | fcntl.LOCK_NB, 1, self._start + byte)
        except OSError as error:
            return error.errno not in (errno.EAGAIN, errno.EACCES)
        return True


class UnguardedWrites:
    """Workers know a write by its file and its line, and by the rounds and repetitions before."""

    def __init__(self, run_dir: str, host_of: Callable[[str], str], is_sharded: bool) -> None:
        path = Path(run_dir, "session_notes", "unguarded.lock")
        path.parent.mkdir(parents=True, exist_ok=True)
        self._locks = path.open("a+b", buffering=0)
        self._host_of = host_of
        self._is_sharded = is_sharded
        self._rounds = 0
        self._counts = Counter[tuple[str, str]]()
        self._writes = deque[_Write]()  # since the last round
        self._latest: dict[str, _Write] = {}  # by path, since the last guard
        # Each function here gives the real file to an open stream whose data is being discarded.
        self._attachments: dict[_Write, Callable[[], None]] = {}

    def write_natively(self, path: str, write: Callable[[str | None], None]) -> None:
        """`write` gets None for the real file, or else a path to write to instead."""
        own = self._begin(path)
        while not own.claim():
            if self._is_sharded:  # The other shards may count on the call to gather tensors.
                with muted(), tempfile.TemporaryDirectory() as folder:
                    os.symlink(os.devnull, discard := os.path.join(folder, os.path.basename(path)))
                    write(discard)
            own.wait(_Byte.WRITING)
            if self._is_sharded or own.has_other_owner():
                return _note_result(path)
        try:
            write(None)
        except BaseException:
            own.unlock(*_Byte)  # The others will meet the same error.
            raise
        own.end()

    def open(self, path: str, open_file: Callable[..., IO[Any]]) -> IO[Any]:
        """`open_file` opens `path` to write it anew, and takes an `opener`."""
        own = self._begin(path)
        own.await_file()
        if own.claim():
            try:
                stream = open_file()
            except BaseException:
                own.end()
                own.unlock(*_Byte)
                raise
            call_at_close(stream, own.end)
            return stream
        with muted(), tempfile.TemporaryFile() as nameless:
            stream = open_file(opener=lambda *_: os.dup(nameless.fileno()))
        _note_result(path)
        self._attachments[own] = _discard_writes(raw_file_of(stream), path)
        call_at_close(stream, partial(self._await, own))
        return stream

    def _await(self, write: _Write) -> None:
        if self._attachments.pop(write, None):
            write.wait(_Byte.WRITING)

    def rename(self, original: Original, /, *paths: Any, **keywords: Any) -> None:
        """Wraps `os.replace`. Only its owner renames a file that has a temporary name."""
        is_path = self._latest and paths and isinstance(paths[0], (str, os.PathLike))
        write = self._latest.pop(os.path.realpath(paths[0]), None) if is_path else None
        if write and not write.is_own:
            write.wait(_Byte.IN_PLACE)
            if write.has_other_owner() or not os.path.exists(paths[0]):
                return
        with write.renaming() if write else nullcontext():
            original(*paths, **keywords)

    def release(self) -> None:
        """Makes each open file a log of all workers. Call this before their paths can part."""
        while self._attachments:
            self._attachments.popitem()[1]()
        while self._latest:
            self._latest.popitem()[1].unlock(_Byte.WRITING, _Byte.IN_PLACE)

    def end_writes(self) -> None:
        """Lets the files stand that are still open."""
        self.release()
        for write in self._writes:
            write.end()

    def end_round(self, rounds: int) -> None:
        self._rounds = rounds
        self._counts.clear()
        while self._writes:
            self._writes.pop().unlock(*_Byte)

    def _begin(self, path: str) -> _Write:
        place = path, script_location()
        self._counts[place] += 1
        host = self._host_of(path)
        write = _Write(self._locks, (place, self._counts[place], self._rounds, host), path)
        if earlier := self._latest.get(path):
            earlier.unlock(_Byte.WRITING)
        self._latest[path] = write
        self._writes.append(write)
        if len(self._writes) > _CLAIMS_MAX:
            self._writes[0].end()
            self._writes.popleft().unlock(*_Byte)
        return write


@muted()
def _note_result(path: str) -> None:
    """A restart must know of every write of the script, whichever worker has made it."""
    if results.current:
        results.current.note(FileEvent(Change.WRITE, path))


def _discard_writes(raw: Any, path: str) -> Callable[[], None]:
    """Lets writes only move the offset. Returns a function after which they go to `path`."""
    write = raw.write

    def skip(data: bytes) -> int:
        size = memoryview(data).nbytes
        raw.truncate(max(raw.seek(size, os.SEEK_CUR), os.fstat(raw.fileno()).st_size))
        return size

    @muted()
    def attach() -> None:
        if not raw.closed:
            real = os.open(path, os.O_RDWR | os.O_CREAT, 0o666)
            os.lseek(real, raw.tell(), os.SEEK_SET)
            os.dup2(real, raw.fileno(), inheritable=False)
            os.close(real)
            vars(raw)["write"] = write

    if not raw.readable():
        vars(raw)["write"] = skip
    return attach
