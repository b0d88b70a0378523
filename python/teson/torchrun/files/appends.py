"""Takes back the lines that a failed attempt has appended in steps that the restart repeats.

A script that opens `results.csv` for appending within its loop would otherwise add those lines
twice. So each rank keeps a *journal* for each such file, of the bytes that it has appended after
each step. Once a restart appends to the file and its resumed step is known, the bytes of the
later steps move from the file to the journal's folder. A log that the script holds open is left
alone, and so is a file that the restart has itself read or changed.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from teson.common import file_events
from teson.common.file_events import FileEvent
from teson.torchrun import messages
from teson.torchrun.files.protection import is_open
from teson.torchrun.messages import Topic, Verdict

if TYPE_CHECKING:
    from teson.torchrun.saves import Saves

_FILES_MAX = 64


class Span(NamedTuple):
    """The bytes that a rank has appended between the job's step `step` and the next."""

    step: int
    start: int
    end: int | None = None  # unknown until the next step


def record(appended: messages.Appended) -> None:
    """Adds a line to a journal. The node does that, since the run folder may stall."""
    journal = Path(appended.journal)
    journal.parent.mkdir(parents=True, exist_ok=True)
    with journal.open("w" if appended.is_first else "a") as file:
        print(appended.line, file=file)


def read_spans(journal: Path) -> list[Span]:
    """A later line replaces those of the same and of later steps."""
    spans: list[Span] = []
    for line in journal.read_text().splitlines():
        with contextlib.suppress(ValueError):  # The line is empty, or a lost node has torn it.
            span = Span(*json.loads(line))
            while spans and spans[-1].step >= span.step:
                spans.pop()
            spans.append(span)
    return spans


def are_the_end(spans: list[Span], size: int) -> bool:
    """Whether the spans follow each other up to a file's `size`, without other writers' bytes."""
    starts = [*(span.start for span in spans), size]
    return starts == sorted(starts) and all(
        span.end in (None, next_start) for span, next_start in zip(spans, starts[1:])
    )


class FirstAppend(NamedTuple):
    """How an attempt has found a file."""

    own_step: int  # by the rank's count
    size: int
    follows_journal: bool  # The file is as an earlier attempt of this run has left it.


class Appends:
    """Follows the files that this rank opens for appending after its first step."""

    def __init__(self, saves: Saves) -> None:
        self._saves = saves
        self._link = saves.link
        past = self._link.job.past
        self._is_restart = self._link.verdict == Verdict.PENDING and not past["was_completed"]
        self._followed: set[str] = set()
        self._waiting: dict[str, FirstAppend] = {}  # until the verdict gives the job's step
        self._open: dict[str, Span] = {}  # since the last step
        self._reopened: set[str] = set()  # The script closes these after it has appended.
        self._logs: set[str] = set()  # The script holds these open.
        saves.steps.on_step.append(lambda: saves.observe(self._on_step))
        file_events.listen(lambda event: saves.observe(self._on_event, event))

    def _on_event(self, event: FileEvent) -> None:
        path = event.path
        count = self._saves.steps.count
        if not event.appends or not count or path in self._open or path in self._logs:
            return
        if path not in self._followed:
            if len(self._followed) >= _FILES_MAX:
                return
            self._followed.add(path)
            first = FirstAppend(count, _size_of(path), self._follows_journal(path))
            self._waiting[path] = first
            if first.follows_journal and self._link.verdict == Verdict.PENDING:
                self._link.send(messages.Write(step=count, waits=True, appends=True))
                self._link.may_write.acquire()
        if self._link.verdict != Verdict.PENDING:
            self._begin_journals()
            self._open[path] = Span(self._link.job.base + count, _size_of(path))
            self._send(path, self._open[path])

    def _on_step(self) -> None:
        if self._link.verdict != Verdict.PENDING:
            self._begin_journals()
        while self._open:
            path, span = self._open.popitem()
            if path in self._reopened or not is_open(path):
                self._reopened.add(path)
                self._send(path, span._replace(end=_size_of(path)))
            else:
                self._logs.add(path)
                self._send(path, None, is_first=True)

    def _journal_of(self, path: str) -> Path:
        name = hashlib.sha256(os.fsencode(path)).hexdigest()[:16]
        return Path(self._link.job.kept).with_name("appended") / f"{name}.{self._link.rank}"

    def _send(self, path: str, span: Span | None, is_first: bool = False) -> None:
        line = json.dumps(span) if span else ""
        self._link.send(messages.Appended(str(self._journal_of(path)), line, is_first))

    def _follows_journal(self, path: str) -> bool:
        job = self._link.job
        journal = self._journal_of(path)
        return (
            self._is_restart
            and journal.exists()
            and journal.stat().st_mtime_ns >= job.past["run_began_ns"]
            and os.path.isfile(path)
            and os.stat(path).st_mtime_ns < job.attempt_began_ns
            and not self._saves.protection.loaded.has_any_in([path])
        )

    def _begin_journals(self) -> None:
        """Takes earlier lines back, and records what this attempt has appended until now."""
        while self._waiting:
            path, first = self._waiting.popitem()
            is_resumed = first.follows_journal and self._link.verdict != Verdict.NEW_RUN
            start = self._take_back(path, first.size) if is_resumed else None
            step = self._link.job.base + first.own_step
            span = Span(step, first.size if start is None else start, _size_of(path))
            if is_open(path):
                self._logs.add(path)
            self._send(path, None if path in self._logs else span, is_first=start is None)

    def _take_back(self, path: str, end: int) -> int | None:
        """Removes the repeated steps' bytes, which end at `end`.

        Returns where they began, or None if they have to stay.
        """
        job = self._link.job
        journal = self._journal_of(path)
        repeated = [span for span in read_spans(journal) if span.step > job.resumed_step]
        if not repeated:
            return end
        has_other_ranks = len(list(journal.parent.glob(f"{journal.stem}.*"))) > 1
        if not has_other_ranks and are_the_end(repeated, end):
            backup = journal.with_name(f"{job.label}-{journal.name}.removed")
            _remove_bytes(path, repeated[0].start, end, backup)
            return repeated[0].start
        text = f"the restart would append to '{path}' again, and cannot take its earlier lines back"
        text += ", since another process has written there too"
        if not job.resumed_step and not has_other_ranks and job.options["resume-check"] == "stop":
            self._link.stop_job(f"{text}. Remove this run's lines, and give --start-anew")
        self._link.warn(
            Topic.AS_UNDER_TORCHRUN,
            f"{text}. As under torchrun, the repeated steps' lines are there twice",
        )
        return None


def _size_of(path: str) -> int:
    with contextlib.suppress(OSError):
        return os.stat(path).st_size
    return 0


def _remove_bytes(path: str, start: int, end: int, backup: Path) -> None:
    """Changes the file in place, since a reader such as `tail -f` may have it open."""
    with open(path, "r+b") as file:
        file.seek(start)
        backup.write_bytes(file.read(end - start))
        later = file.read()
        file.seek(start)
        file.truncate()
        file.write(later)
