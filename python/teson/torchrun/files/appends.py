"""Takes back what a failed attempt has added to a log, an archive or a database in repeated steps.

A script that appends to `results.csv` within its loop would otherwise add those lines twice. So
each rank records its changes to such a file (spans.py), and journals keep what a size cannot
restore: the file before the restart's opening lines, which may empty it, and before its first
update in place after each save. Once a restart changes the file in a step, and its resumed step is
known, the file goes back to that step. A file that the restart has itself read is left alone.
"""

from __future__ import annotations

import contextlib
import gc
import hashlib
import io
import json
import os
import sys
import threading
import traceback
from collections import defaultdict
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from teson.common import file_events
from teson.common.audit_events import on_audit_event
from teson.common.file_events import Change, FileEvent, open_paths
from teson.common.journal import commands, databases, open_files
from teson.common.journal.journal import (
    Journal,
    Kind,
    Version,
    earliest,
    is_lost,
    locked,
    release_links,
    take_back,
)
from teson.common.kept_files import KeptFiles
from teson.torchrun import messages
from teson.torchrun.files.spans import Span, are_last_appends, are_last_updates, read_spans, record
from teson.torchrun.messages import Topic, Verdict

if TYPE_CHECKING:
    from teson.torchrun.saves import Saves

_COPIES_MAX = 4  # of a file that is updated in place, and so the checkpoints that it can go back to


class FirstChange(NamedTuple):
    """How an attempt has found a file, after the attempt's opening lines."""

    own_step: int  # by the rank's count
    appends: bool
    position: Any  # the file's size if it `appends`, or else its stamp
    follows_spans: bool  # An earlier attempt of this run has changed the file in its steps.


class Appends:
    """Follows the files that this rank appends to, or updates in place, after its first step."""

    def __init__(self, saves: Saves) -> None:
        self._saves = saves
        self._link = saves.link
        job = self._link.job
        self._root = Path(job.kept).with_name("appended")
        self._is_restart = self._link.verdict == Verdict.PENDING and not job.past["was_completed"]
        self._lists: dict[str, list[Path]] = defaultdict(list)
        self._appends: dict[str, bool] = {}  # for each followed file, as opposed to updates
        self._waiting: dict[str, FirstChange] = {}  # until the verdict gives the job's step
        self._open: dict[str, Span] = {}  # since the last step
        self._opened: set[str] = set()  # since the last step, and perhaps still open
        self._unseen: set[str] = set()  # The script holds these open, and writes without events.
        self._handled: set[str] = (
            set()
        )  # The restart has read these at its start, or replaced them.
        self._at_start: dict[str, str] = {}  # the stamps of the files that the opening lines change
        self._emptied: set[str] = set()  # by the opening lines
        self._copies: dict[str, list[Journal]] = defaultdict(list)
        self._copied: set[str] = set()  # since the last save
        saves.steps.on_step.append(self._on_step)
        file_events.listen(lambda event: saves.observe(self._on_event, event), wants_details=True)
        commands.announce_programs()
        if self._is_restart:
            self._find_lists()
            on_audit_event("open", self._on_open)

    def _on_open(self, path: Any, _: object, flags: int) -> None:
        if not (self._saves.steps.count or flags & os.O_ACCMODE or file_events.is_muted()):
            with contextlib.suppress(TypeError, OSError):  # It is a descriptor.
                self._handled.add(os.path.realpath(os.fsdecode(path)))

    def _on_event(self, event: FileEvent) -> None:
        path = event.path
        is_addition = event.change in (Change.AMEND, Change.UPDATE)
        is_open_call = event.change in (Change.WRITE, Change.AMEND) and not event.is_detail
        if is_open_call and threading.current_thread() is threading.main_thread():
            self._opened.add(path)
        if not self._saves.steps.count:
            if event.change not in (Change.UNKNOWN, Change.MAKE_FOLDER):
                self._on_opening_line(event)
        elif not is_addition:
            if self._is_restart and event.change != Change.UNKNOWN:
                self._handled.add(path)
        elif path not in self._open and path not in self._unseen:
            if path not in self._appends:
                if event.change == Change.AMEND and not (event.appends or _is_archivers_call()):
                    return  # It may be a data set, which must not be copied.
                self._follow(path, event.appends)
            if self._link.verdict != Verdict.PENDING:
                self._begin_lists()
                self._open[path] = Span(self._step(), self._position(path))
                self._send(path, self._open[path])
                if not self._appends[path] and path not in self._copied:
                    self._keep_copy(event)

    def _step(self) -> int:
        return int(self._link.job.base + self._saves.steps.count)

    def _position(self, path: str) -> int | str:
        return _size_of(path) if self._appends[path] else databases.stamp_of(path)

    def _on_opening_line(self, event: FileEvent) -> None:
        """Keeps a file as the earlier attempt has left it, also through further restarts."""
        if self._lists_of(event.path):
            self._at_start.setdefault(event.path, databases.stamp_of(event.path))
            if event.change not in (Change.AMEND, Change.UPDATE):
                self._emptied.add(event.path)
            event = FileEvent(event.change, event.path, appends=event.appends)
            self._journal(event.path, "start").keep(event)
            release_links(self._root, event)

    def _keep_copy(self, event: FileEvent) -> None:
        copies = self._copies[event.path]
        copies.append(self._journal(event.path, self._step()))
        copies[-1].discard()  # It may be an earlier attempt's.
        copies[-1].keep(event)
        release_links(self._root, event)
        self._copied.add(event.path)
        if len(copies) > _COPIES_MAX:
            copies.pop(0).discard()

    def _follow(self, path: str, appends: bool) -> None:
        self._appends[path] = appends
        follows_spans = path not in self._handled and bool(self._lists_of(path))
        count = self._saves.steps.count
        self._waiting[path] = FirstChange(count, appends, self._position(path), follows_spans)
        if follows_spans and appends:
            self._agree(path, "size", self._position(path))
        if follows_spans and self._link.verdict == Verdict.PENDING:
            self._link.send(messages.Write(step=count, waits=True, appends=True))
            self._link.may_write.acquire()

    def _on_step(self) -> None:
        """The flush raises events, and so must not happen within `observe`."""
        if self._opened:
            self._saves.observe(self._find_open_logs)
        steps = self._saves.steps
        has_saved = steps.saved_count == steps.count
        open_files.flush(commits=has_saved)
        self._saves.observe(self._end_spans)
        if has_saved:
            self._copied.clear()

    def _find_open_logs(self) -> None:
        """Only the garbage collector knows the streams, since `open` stays Python's own."""
        held = (self._opened - self._unseen).intersection(open_paths())
        self._opened.clear()
        held -= {_path_of(stream) for stream in open_files.streams}
        for stream in [x for x in gc.get_objects() if type(x) is io.TextIOWrapper] if held else ():
            path = _path_of(stream)
            if path in held and stream.writable() and open_files.follow(stream):
                open_files.streams.add(stream)
                held.remove(path)
        self._unseen |= held

    def _end_spans(self) -> None:
        if self._link.verdict != Verdict.PENDING:
            self._begin_lists()
        while self._open:
            path, span = self._open.popitem()
            if path in self._unseen:
                self._send(path, None, is_first=True)
            else:
                self._send(path, span._replace(end=self._position(path)))
        # An emptied log gets its lines back also if the script adds no more.
        for path in self._emptied - self._appends.keys() if self._saves.steps.count else ():
            if any(path == _path_of(stream) for stream in open_files.streams):
                self._follow(path, appends=True)

    def _name_of(self, path: str) -> str:
        return hashlib.sha256(os.fsencode(path)).hexdigest()[:16]

    def _journal(self, path: str, moment: int | str) -> Journal:
        return Journal(self._root / f"{self._name_of(path)}-{moment}")

    def _find_lists(self) -> None:
        for file in self._root.glob("*.*"):
            with contextlib.suppress(OSError):
                if file.stat().st_mtime_ns >= self._link.job.past["run_began_ns"]:
                    self._lists[file.stem].append(file)

    def _lists_of(self, path: str) -> list[Path]:
        """Returns each rank's list of spans from this run's earlier attempts."""
        return self._lists.get(self._name_of(path), [])

    def _send(self, path: str, span: Span | None, is_first: bool = False) -> None:
        file = self._root / f"{self._name_of(path)}.{self._link.rank}"
        self._link.send(messages.Appended(str(file), json.dumps(span) if span else "", is_first))

    def _note(self, path: str, subject: str) -> Path:
        return self._root / f"{self._link.job.label}-{self._name_of(path)}-{subject}"

    def _agree(self, path: str, subject: str, value: Any) -> Any:
        """Returns the value of this attempt's first rank. A link needs no room on a full disk."""
        with contextlib.suppress(OSError):
            self._note(path, subject).symlink_to(json.dumps(value))
        with contextlib.suppress(OSError):
            return json.loads(os.readlink(self._note(path, subject)))
        return value

    def _begin_lists(self) -> None:
        """Takes earlier changes back, and records what this attempt has done until now."""
        while self._waiting:
            path, first = self._waiting.popitem()
            start = None
            if first.follows_spans and self._link.verdict != Verdict.NEW_RUN:
                with locked(self._root):
                    is_first_rank = not self._note(path, "start").is_symlink()
                    start = self._take_back(path, first) if is_first_rank else None
                    start = self._agree(path, "start", start)
                if (
                    start is not None
                    and not is_first_rank
                    and self._position(path) == first.position
                ):
                    start = first.position
                for stream in open_files.streams if path in self._emptied else ():
                    if _path_of(stream) == path:
                        os.lseek(stream.fileno(), 0, os.SEEK_END)
            if self._is_restart:
                self._journal(path, "start").discard()
            step = self._link.job.base + first.own_step
            span = Span(step, first.position if start is None else start, self._position(path))
            self._send(path, span, is_first=start is None)

    def _take_back(self, path: str, first: FirstChange) -> Any:
        """Returns the file's position at the resumed step, or None if the file has to stay."""
        job = self._link.job
        ranks = {each: read_spans(each, job.resumed_step) for each in self._lists_of(path)}
        ranks = {name: spans for name, spans in ranks.items() if spans}
        aside = KeptFiles(self._root / f"{job.label}-removed")
        at_start = earliest([self._journal(path, "start")])
        start: int | str | None
        if first.appends:
            start = self._cut_back(path, ranks, at_start, aside)
        else:
            start = self._put_back(path, first, list(ranks.values()), at_start, aside)
        if start is None:
            why = "" if first.appends else "it has no copy of that step, or "
            text = (
                f"the restart would append to '{path}' again, "
                "and cannot take its earlier lines back, "
                f"since {why}another process has written there too"
            )
            is_table = len(ranks) == 1 and path not in open_paths()  # Many share an open log.
            if is_table and job.options["resume-check"] == "stop":
                self._link.stop_job(
                    f"{text}. Remove this run's lines after step {job.resumed_step}, and give "
                    "--resume-check=warn"
                )
            self._link.warn(
                Topic.AS_UNDER_TORCHRUN,
                f"{text}. As under torchrun, the repeated steps' lines are there twice",
            )
        return start

    def _cut_back(
        self,
        path: str,
        ranks: dict[Path, list[Span]],
        at_start: dict[str, Version],
        aside: KeptFiles,
    ) -> int | None:
        """Changes the file in place, and keeps what this attempt's steps have added already.

        The opening lines' text goes too, since the earlier attempt has written it up to the step
        after the resumed one, unless that attempt never came so far."""
        end = self._agree(path, "size", _size_of(path))
        earlier = at_start.get(path, Version(Kind.GROWN, end))
        is_covered = bool(ranks) and are_last_appends(list(ranks.values()), earlier.size)
        if earlier.kind not in (Kind.GROWN, Kind.KEPT):
            return None
        if earlier.kind == Kind.GROWN and not is_covered:
            return None if ranks else int(earlier.size)
        size = min(spans[0].start for spans in ranks.values()) if is_covered else earlier.size
        with open(path, "a+b") as file:
            file.seek(end)
            later = file.read()
            if earlier.kind == Kind.KEPT:  # `aside` is to get the earlier attempt's lines.
                take_back(at_start, KeptFiles(aside.folder / "opening"))
            take_back({path: Version(Kind.GROWN, size)}, aside)
            file.write(later)
        void = json.dumps(Span(self._link.job.resumed_step + 1, size, size))
        with contextlib.suppress(OSError):
            for name in ranks:
                record(messages.Appended(str(name), void, is_first=False))
        return size if is_covered or not ranks else None

    def _put_back(
        self,
        path: str,
        first: FirstChange,
        ranks: list[list[Span]],
        at_start: dict[str, Version],
        aside: KeptFiles,
    ) -> str | None:
        """A script whose opening lines only add to a file knows of restarts, and keeps it all."""
        stamp = self._at_start.get(path, first.position)
        is_emptied = path in self._emptied | databases.emptied
        if not (is_emptied or databases.is_unchanged(stamp, first.position)):
            return str(first.position)
        versions = at_start if is_emptied else {}
        is_covered = len(ranks) == 1 and are_last_updates(ranks[0], stamp)
        kept = earliest([self._journal(path, ranks[0][0].step)]) if is_covered else {}
        is_covered = path in kept and not is_lost(path, kept[path])
        if self._position(path) != first.position:  # The verdict has come too late.
            return None
        take_back(kept if is_covered else versions, aside)
        return databases.stamp_of(path) if is_covered or not ranks else None


def _is_archivers_call() -> bool:
    modules = (
        frame.f_globals.get("__name__") for frame, _ in traceback.walk_stack(sys._getframe())
    )
    return not {"zipfile", "tarfile"}.isdisjoint(modules)


def _size_of(path: str) -> int:
    with contextlib.suppress(OSError):
        return os.stat(path).st_size
    return 0


def _path_of(stream: Any) -> str:
    """Returns an empty text for a stream that is closed, or compressed."""
    with contextlib.suppress(OSError, ValueError):
        if type(open_files.raw_file_of(stream)) is io.FileIO:
            return os.readlink(f"/proc/self/fd/{stream.fileno()}")
    return ""
