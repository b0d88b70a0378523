"""Lets workers agree through files in the run's folder, also before they have joined the quorum."""

from __future__ import annotations

import fcntl
import hashlib
import itertools
import json
import pathlib
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import IO, TypeVar

from teson.common.replacing import replacing
from teson.launch import Refusal
from teson.launch.runtime.journals import first_blocks
from teson.launch.runtime.journals.recording import root_of
from teson.notices import Notice

from . import process

T = TypeVar("T")
_POLL_SECONDS = 0.01  # A worker that only slept would count as hung.
_running: list[pathlib.Path] = []  # the marker files of the `first` blocks that run here
_starting: list[IO[bytes]] = []  # the file that this worker locks until its startup ends
_calls = itertools.count()  # numbers the calls of `wait_for_starting_workers`


def path_of(key: object, per_session: bool) -> pathlib.Path:
    """Returns the file of the note for `key`.

    A note lasts for the whole run, or if it is `per_session`, until the controller starts again."""
    name = hashlib.blake2b(repr(key).encode(), digest_size=12).hexdigest()
    folder = "session_notes" if per_session else "notes"
    return pathlib.Path(process.worker().settings["run_dir"], folder, f"{name}.json")


def agree(key: object, choose: Callable[[], T], per_session: bool = False) -> T:
    """Calls `choose` on the first worker to arrive, and returns its JSON result on every worker."""
    note = path_of(key, per_session)
    if lock := _lock(note):
        with lock, replacing(note, is_shared=True) as file:
            file.write(json.dumps(choose()).encode())
    value: T = json.loads(note.read_bytes())
    return value


def show_once(notice: Notice, label: str) -> None:
    """Shows a warning on the first worker that has it, even where that worker's output is muted."""
    agree(("shown", notice), lambda: process.worker().warn(notice, label), per_session=True)


@contextmanager
def first(key: object) -> Iterator[bool]:
    """Yields True on one worker, and False on the rest once the first worker has left the block.

    If the first worker dies or raises an exception, another worker takes its place."""
    mark = path_of(key, per_session=True)
    root = root_of(str(mark.parents[1]))
    # An earlier session may have ended within a block.
    agree("interrupted", lambda: first_blocks.undo(root, "*"), per_session=True)
    if not (lock := _lock(mark)):
        yield False
        return
    _running.append(mark)
    try:
        with lock:
            first_blocks.undo(root, mark.stem)
            with first_blocks.recording(root, mark.stem):
                yield True
            mark.touch()
    finally:
        del _running[-1:]


def begin_startup() -> None:
    """Makes the other workers wait for this one in `wait_for_starting_workers`.

    Byte N of a shared file stands for the Nth call of that function. A starting worker holds a lock
    on each byte until it makes that call. Locks end with their process, so nobody waits for a dead
    worker."""
    path = path_of("starting", per_session=True)
    with suppress(OSError):  # `_lock` reports a file system without locks.
        path.parent.mkdir(parents=True, exist_ok=True)
        file = path.open("a+b", buffering=0)
        fcntl.lockf(file, fcntl.LOCK_SH)
        _starting.append(file)


def wait_for_starting_workers() -> None:
    """Returns once each other worker has made as many of these calls, or has ended its startup."""
    # Within another block, the others are waiting for this worker.
    for file in () if _running else _starting:
        byte = next(_calls)
        fcntl.lockf(file, fcntl.LOCK_UN, 1, byte)
        while not _try_lock(file, 1, byte):
            time.sleep(_POLL_SECONDS)
        fcntl.lockf(file, fcntl.LOCK_UN, 1, byte)


def end_startup() -> None:
    """From now on this worker waits for the others through the quorum, and not through files."""
    release_waiting()
    while _starting:
        _starting.pop().close()


def release_waiting() -> None:
    """Releases the workers that wait in `first`, since this worker is about to wait for them."""
    first_blocks.stop()
    while _running:
        with replacing(_running.pop(), is_shared=True) as mark:
            mark.write(b"early")


def was_released(key: object) -> bool:
    """Whether the first worker called `release_waiting` within the block of `key`."""
    mark = path_of(key, per_session=True)
    return mark.exists() and mark.stat().st_size > 0


def _lock(result: pathlib.Path) -> IO[bytes] | None:
    """Waits for the lock on writing `result`, and returns a file whose closing releases the lock.

    Returns None as soon as `result` exists."""
    path = result.with_suffix(".lock")
    path.parent.mkdir(parents=True, exist_ok=True)
    file = path.open("a+b", buffering=0)
    is_locked = False
    while not result.exists():
        # The previous holder may have written the result, so that is tested again with the lock.
        if is_locked:
            return file
        try:
            is_locked = _try_lock(file)
        except OSError as error:
            if not process.worker().has_peers:
                return file
            raise Refusal(
                f"the workers cannot lock '{path}': {error}. Put --run-dir on a file system with "
                "POSIX locks, or mount Lustre with -o flock"
            ) from error
        time.sleep(0 if is_locked else _POLL_SECONDS)
    file.close()
    return None


def _try_lock(file: IO[bytes], *length_and_start: int) -> bool:
    """Tries to lock the file or a byte range, and returns success. Forks inherit no such lock."""
    with suppress(BlockingIOError, PermissionError):
        fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB, *length_and_start)
        return True
    return False
