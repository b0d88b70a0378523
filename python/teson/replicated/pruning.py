"""Keeps the journal within its limit."""

from __future__ import annotations

import errno
import re
from pathlib import Path
from typing import Callable

from .journal import Journal

_CHECKPOINT = re.compile(r"inc-(\d+)-step-(\d+)")
_CHECKPOINTS_PER_JOURNAL = 8  # While the journal fills once, this many are requested.


class Pruner:
    """Asks for checkpoints as the journal grows, and removes the calls that they cover.

    Calls stay until the journal is half full, so that a failed audit can still roll back far. And
    calls always stay until two checkpoints cover them, since the newest one may be damaged."""

    def __init__(
        self, journal: Journal, checkpoints: Path, request_checkpoint: Callable[[], None]
    ) -> None:
        self._journal = journal
        self._checkpoints = checkpoints
        self._request_checkpoint = request_checkpoint
        self._next_calls: dict[int, int] = {}  # by step: where its checkpoint would continue
        self._requested_at = 0  # the journal's size at the last request, less what was pruned
        self._is_refusing = False

    def note(self, step: int, number: int) -> None:
        """The workers have committed `step`, and need call `number`. A checkpoint may be due."""
        # After a rollback, the same step can follow other calls. The earliest call is safe.
        self._next_calls[step] = min(number, self._next_calls.get(step, number))
        size = self._journal.size
        interval = self._journal.bytes_max // _CHECKPOINTS_PER_JOURNAL
        if size - self._requested_at >= interval or self._is_refusing:
            self._requested_at = size
            self._is_refusing = False
            self._request_checkpoint()

    def add_call(self, call: bytes) -> int:
        """Works like Journal.add_call, and makes room first."""
        journal = self._journal
        if len(call) > journal.bytes_max:
            raise OSError(
                f"its {len(call):,} bytes exceed journal_bytes_max = {journal.bytes_max:,}. Raise "
                "that limit, or divide the call"
            )
        if journal.size + len(call) > journal.bytes_max // 2:
            self._prune(journal.bytes_max // 2 - len(call))
        try:
            if journal.size + len(call) > journal.bytes_max:
                raise OSError(
                    f"it would outgrow its limit of {journal.bytes_max:,} bytes. Repeat the call "
                    "after the next checkpoints, or raise journal_bytes_max"
                )
            try:
                return journal.add_call(call)
            except OSError as error:
                if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                    raise
            self._prune(0)
            return journal.add_call(call)
        except OSError:
            self._is_refusing = True
            raise

    def _prune(self, size: int) -> None:
        names = (_CHECKPOINT.fullmatch(each.name) for each in self._checkpoints.glob("inc-*"))
        saved = sorted((int(each[1]), int(each[2])) for each in names if each)
        if not saved:
            return
        # With checkpoint.keep = 1, the user has chosen to rely on one checkpoint.
        steps = [step for _, step in saved[-2:]]
        journal = self._journal
        before = journal.size
        covered = min(self._next_calls.get(step, 0) for step in steps)
        journal.prune(covered, size)
        if journal.size > size and journal.first < journal.end <= covered:
            journal.begin_segment(journal.end)  # The last segment is never removed.
            journal.prune(covered, size)
        self._requested_at -= before - journal.size
        self._next_calls = {n: call for n, call in self._next_calls.items() if n >= min(steps)}
