"""Tells from /proc whether a rank that makes no progress is deadlocked, or only slow."""

from __future__ import annotations

import contextlib
import enum
import os
import re
import time
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from teson.torchrun.messages import Stuck

# Trackers and heartbeats do a little work even in a deadlocked process, so work is averaged.
_WINDOW_SECONDS = 10
_REST_SECONDS = 5
_BUSY_CORES = 0.05
_BUSY_BYTES_PER_SECOND = 100e3


class Doing(enum.Enum):
    """What the kernel shows of a process. If the kernel does not tell, that counts as WORK."""

    WORK = enum.auto()  # The process computes, or waits for storage or data.
    SLEEP = enum.auto()  # The process waits for a timer.
    NOTHING = enum.auto()  # The process waits for a lock or a collective, or is stopped.

    @classmethod
    def of_wait(cls, kernel_function: str) -> Doing:
        """Returns what a thread does that waits in this function of the kernel."""
        if "futex" in kernel_function:
            return cls.NOTHING
        return cls.SLEEP if "nanosleep" in kernel_function else cls.WORK

    def confirms(self, stuck: Stuck) -> bool:
        """Between two passes, a sleep may be the backoff of a read that is tried again."""
        return self == Doing.NOTHING or (self == Doing.SLEEP and stuck == Stuck.IN_PASS)


class _Usage(NamedTuple):
    time: float
    cpu_seconds: float
    bytes: int
    threads_in_storage: set[Path]


def _status_of(task: Path) -> list[str]:
    """Returns the fields of proc_pid_stat(5), from the state on."""
    return (task / "stat").read_text(errors="replace").rpartition(")")[2].split()


def _family_of(pids: Iterable[int]) -> list[int]:
    """Returns the processes and their descendants, such as data loaders and compilers."""
    children: dict[int, list[int]] = {}
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            children.setdefault(int(_status_of(process)[1]), []).append(int(process.name))
    family = list(pids)
    for member in family:
        family += children.pop(member, [])
    return family


def _measure(*pids: int) -> _Usage:
    ticks = 0
    transferred = 0
    in_storage = set()
    for member in _family_of(pids):
        process = Path(f"/proc/{member}")
        with contextlib.suppress(OSError):
            ticks += sum(map(int, _status_of(process)[11:15]))
            for thread in (process / "task").iterdir():
                is_in_fuse = "request_wait_answer" in (thread / "wchan").read_text()
                if is_in_fuse or _status_of(thread)[0] == "D":
                    in_storage.add(thread)
            transferred += sum(map(int, re.findall(r"char: (\d+)", (process / "io").read_text())))
    return _Usage(time.monotonic(), ticks / os.sysconf("SC_CLK_TCK"), transferred, in_storage)


def _has_worked(before: _Usage, now: _Usage, spins: bool = False) -> bool:
    seconds = now.time - before.time
    return (
        (now.cpu_seconds - before.cpu_seconds > _BUSY_CORES * seconds and not spins)
        or now.bytes - before.bytes > _BUSY_BYTES_PER_SECOND * seconds
        or bool(now.threads_in_storage & before.threads_in_storage)
    )


class Rest:
    """Tells whether a node's processes do no work before their first step, whatever they await."""

    def __init__(self) -> None:
        self.is_resting = False
        self._last: _Usage | None = None

    def has_changed(self, pids: list[int]) -> bool:
        """Updates `is_resting` every few seconds."""
        before = self._last = self._last or _measure(*pids)
        if time.monotonic() < before.time + _REST_SECONDS:
            return False
        now = self._last = _measure(*pids)
        was_resting = self.is_resting
        self.is_resting = not _has_worked(before, now)
        return self.is_resting != was_resting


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
        doing = Doing.NOTHING if spins else Doing.of_wait(kernel_function)
        return Doing.WORK if doing == Doing.WORK or self._others_work(spins) else doing

    def restart_window(self) -> None:
        """Leaves out the work since the last window. Another thread may call this."""
        self._last = None

    def _others_work(self, spins: bool = False) -> bool:
        before = self._last = self._last or _measure(self._pid)
        if time.monotonic() >= before.time + self._window_seconds:
            now = self._last = _measure(self._pid)
            self._has_worked = _has_worked(before, now, spins)
        return self._has_worked
