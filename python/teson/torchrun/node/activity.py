"""Tells from /proc whether a rank that makes no progress is deadlocked, or only slow."""

from __future__ import annotations

import contextlib
import enum
import os
import re
import time
from pathlib import Path
from typing import NamedTuple

# Trackers and heartbeats do a little work even in a deadlocked process, so work is averaged.
_WINDOW_SECONDS = 10
_BUSY_CORES = 0.05
_BUSY_BYTES_PER_SECOND = 100e3


class Doing(enum.Enum):
    """What the kernel shows of a process. If the kernel does not tell, that counts as WORK."""

    WORK = enum.auto()  # The process computes, or waits for storage or data.
    SLEEP = enum.auto()  # The process waits for a timer.
    NOTHING = enum.auto()  # The process waits for a lock or a collective, or is stopped.


class _Usage(NamedTuple):
    time: float
    cpu_seconds: float
    bytes: int
    threads_in_storage: set[Path]


def _status_of(task: Path) -> list[str]:
    """Returns the fields of proc_pid_stat(5), from the state on."""
    return (task / "stat").read_text(errors="replace").rpartition(")")[2].split()


def _family_of(pid: int) -> list[int]:
    """Returns the process and its descendants, such as data loaders and compilers."""
    children: dict[int, list[int]] = {}
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            children.setdefault(int(_status_of(process)[1]), []).append(int(process.name))
    family = [pid]
    for member in family:
        family += children.pop(member, [])
    return family


def _measure(pid: int) -> _Usage:
    ticks = 0
    transferred = 0
    in_storage = set()
    for member in _family_of(pid):
        process = Path(f"/proc/{member}")
        with contextlib.suppress(OSError):
            ticks += sum(map(int, _status_of(process)[11:15]))
            for thread in (process / "task").iterdir():
                is_in_fuse = "request_wait_answer" in (thread / "wchan").read_text()
                if is_in_fuse or _status_of(thread)[0] == "D":
                    in_storage.add(thread)
            transferred += sum(map(int, re.findall(r"char: (\d+)", (process / "io").read_text())))
    return _Usage(time.monotonic(), ticks / os.sysconf("SC_CLK_TCK"), transferred, in_storage)


class Activity:
    """Follows one process through one stall.

    Work is averaged over windows of `seconds`. `has_worked` is presumed until the first has passed.
    """

    def __init__(
        self, pid: int, seconds: float = _WINDOW_SECONDS, has_worked: bool = False
    ) -> None:
        self._pid = pid
        self._window_seconds = seconds
        self._last: _Usage | None = None
        self._has_worked = has_worked  # in the last window

    def look(self, spins: bool = False) -> Doing:
        """`spins` says that the process is known to wait in a busy loop, so CPU time is no work."""
        process = Path(f"/proc/{self._pid}")
        try:
            if _status_of(process)[0] == "T":
                return Doing.NOTHING
            kernel_function = (process / "wchan").read_text()  # of the main thread
        except OSError:
            return Doing.WORK
        if (spins or "futex" in kernel_function) and not self._others_work(spins):
            return Doing.NOTHING
        if "nanosleep" in kernel_function and not self._others_work():
            return Doing.SLEEP
        return Doing.WORK

    def _others_work(self, spins: bool = False) -> bool:
        before = self._last = self._last or _measure(self._pid)
        if (seconds := time.monotonic() - before.time) >= self._window_seconds:
            now = self._last = _measure(self._pid)
            self._has_worked = (
                (now.cpu_seconds - before.cpu_seconds > _BUSY_CORES * seconds and not spins)
                or now.bytes - before.bytes > _BUSY_BYTES_PER_SECOND * seconds
                or bool(now.threads_in_storage & before.threads_in_storage)
            )
        return self._has_worked
