"""Keeps the journal small, and within its limit."""

from __future__ import annotations

import errno
import os
import time

from .job_client import Checkpoint, JobClient
from .journal import Journal

_CHECKPOINTS_PER_JOURNAL = 8  # While the journal fills once, at least this many are requested.
# A checkpoint is also requested once the new calls outweigh so many checkpoints, and so many bytes.
_WEIGHT_IN_CHECKPOINTS = 8
_INTERVAL_BYTES_MIN = 32 << 20
_LOOK_SECONDS = 1.0  # between two looks at the checkpoints
_REPEAT_SECONDS = 10.0  # A restart of the workers may swallow a request.


class Pruner:
    """Asks for checkpoints as the journal grows, and removes the calls that they cover.

    A call stays until two checkpoints cover it, since the newest one may be damaged. While the
    journal is less than half full, the older of the two must also have passed an audit, so that a
    failed audit can still roll back. The journal leaves half of its disk to the checkpoints."""

    def __init__(self, journal: Journal, job: JobClient) -> None:
        self._journal = journal
        self._job = job
        self._next_calls: dict[int, int] = {}  # by step: where its checkpoint would continue
        self._step = 0  # the step that the workers have last reported
        self._requested_at = 0  # the journal's size at the last request, less what was pruned
        self._is_refusing = False
        self._limit = journal.bytes_max
        self._checkpoint_bytes = 0
        self._next_look = 0.0
        self._wanted = 0, 0.0  # the latest `want`, and when to repeat its request

    def note(self, step: int, number: int) -> None:
        """The workers have committed `step`, and need call `number`. A checkpoint may be due."""
        self._step = step
        # After a rollback, the same step can follow other calls. The earliest call is safe.
        self._next_calls[step] = min(number, self._next_calls.get(step, number))
        if time.monotonic() >= self._next_look:
            self._next_look = time.monotonic() + _LOOK_SECONDS
            self.shrink()
        size = self._journal.size
        weight = max(_WEIGHT_IN_CHECKPOINTS * self._checkpoint_bytes, _INTERVAL_BYTES_MIN)
        interval = min(weight, self._limit // _CHECKPOINTS_PER_JOURNAL)
        if size - self._requested_at > interval or self._is_refusing:
            self._requested_at = size
            self._is_refusing = False
            self._job.request_checkpoint()

    def want(self, number: int) -> None:
        """The workers wait before call `number`, until `checkpoint_before` has a result."""
        is_due = number != self._wanted[0] or time.monotonic() >= self._wanted[1]
        if is_due and not self.checkpoint_before(number):
            self._wanted = number, time.monotonic() + _REPEAT_SECONDS
            self._job.request_checkpoint()

    def checkpoint_before(self, number: int) -> Checkpoint | None:
        """Returns a checkpoint that has all calls before `number`. No later call may have run."""
        # What is known of a later step dates from before a rollback.
        newest = [each for each in self._job.checkpoints()[-1:] if each.step <= self._step]
        return next((each for each in newest if self._next_calls.get(each.step) == number), None)

    def shrink(self) -> None:
        """Removes the calls that no recovery can need."""
        if self._journal.size < _INTERVAL_BYTES_MIN:
            return
        saved = self._job.checkpoints()
        self._checkpoint_bytes = saved[-1].size() if saved else 0
        trusted = [each for each in self._with_successor(saved) if each.is_trusted()]
        if trusted:
            self._remove(saved[saved.index(trusted[-1]) :], size=0)

    def shrink_after_stop(self) -> None:
        """No worker reports the step of the stop's checkpoint, which follows all other steps."""
        for newest in self._job.checkpoints()[-1:]:
            if newest.step > self._step:
                self._next_calls.setdefault(newest.step, self._next_calls.get(self._step, 0))
        self.shrink()

    def _with_successor(self, saved: list[Checkpoint]) -> list[Checkpoint]:
        """With checkpoint.keep = 1, the user has chosen to rely on one checkpoint."""
        return saved if self._job.setting("checkpoint", "keep") == 1 else saved[:-1]

    def add_call(self, call: bytes) -> int:
        """Works like Journal.add_call, and makes room first."""
        journal = self._journal
        if len(call) > journal.bytes_max:
            raise OSError(
                f"its {len(call):,} bytes exceed journal_bytes_max = {journal.bytes_max:,}. Raise "
                "that limit, or divide the call"
            )
        try:
            self._make_room(len(call))
            try:
                return journal.add_call(call, self._limit)
            except OSError as error:
                if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                    raise
            self._prune(0)
            return journal.add_call(call, self._limit)
        except OSError:
            self._is_refusing = True
            raise

    def _make_room(self, size: int) -> None:
        journal = self._journal
        disk = os.statvfs(journal.folder)
        room = (journal.disk_bytes + disk.f_bavail * disk.f_frsize) // 2
        self._limit = min(journal.bytes_max, room) if disk.f_blocks else journal.bytes_max
        if journal.size + size > self._limit // 2:
            self._prune(self._limit // 2 - size)
        if journal.size + size <= self._limit:
            return
        if self._limit < journal.bytes_max:
            raise OSError(
                "it would leave its disk too little room for checkpoints. Repeat the call after "
                "the next checkpoints, or free some space"
            )
        raise OSError(
            f"it would outgrow its limit of {journal.bytes_max:,} bytes. Repeat the call after the "
            "next checkpoints, or raise journal_bytes_max"
        )

    def _prune(self, size: int) -> None:
        saved = self._job.checkpoints()
        if older := self._with_successor(saved):
            self._remove(saved[len(older) - 1 :], size)

    def _remove(self, saved: list[Checkpoint], size: int) -> None:
        """Removes calls that all these checkpoints cover, while the journal exceeds `size`."""
        steps = [each.step for each in saved]
        journal = self._journal
        before = journal.size
        covered = min(self._next_calls.get(step, 0) for step in steps)
        journal.prune(covered, size)
        if journal.size > size and journal.first < journal.end <= covered:
            journal.begin_segment(journal.end)  # The last segment is never removed.
            journal.prune(covered, size)
        self._requested_at -= before - journal.size
        self._next_calls = {n: call for n, call in self._next_calls.items() if n >= min(steps)}
