"""Tells the controller what a rank writes between two steps, whichever library writes it.

A script *exports* its state when it calls `state_dict()` or passes weights to a writer. The files
count as a *checkpoint* if the script has exported its state, and they are large enough for its
weights. Other files might be a checkpoint too. Such files are protected and offered to `--resume`,
but are never a reason to stop a job.
"""

from __future__ import annotations

import atexit
import contextlib
import enum
import os
import re
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from teson.common import file_events
from teson.common.file_events import Change, FileEvent, is_open
from teson.common.kept_files import files_in
from teson.torchrun import messages, sampling
from teson.torchrun.checkpoints import unmatched_patterns
from teson.torchrun.files.protection import Protection, is_binary
from teson.torchrun.link import Link
from teson.torchrun.messages import Topic, Verdict
from teson.torchrun.snapshots.rank import Snapshots
from teson.torchrun.steps import Steps

_PATHS_MAX = 32  # the paths that one rank reports for one save
_FOLDERS_MAX = 16
_ENTRIES_MAX = 1000  # A folder with more entries is not searched for unseen writes.
# Some scripts export their state at every step, to average it or to print the learning rate. So
# after this many exports without a write, only one in each interval is examined.
_IDLE_EXPORTS_MAX = 32
_IDLE_SECONDS = 300


class Content(enum.IntEnum):
    """Whether the script has exported only weights or all state, as Save::Content in history.h."""

    UNKNOWN = 0
    WEIGHTS = 1
    STATE = 2


@dataclass
class Save:
    """What this rank has exported and written since one step."""

    step: int
    content: Content = Content.UNKNOWN
    paths: deque[str] = field(default_factory=lambda: deque(maxlen=_PATHS_MAX))
    opened: str = ""  # a new file, into which the export may be about to go
    first_file: str = ""  # the first file that was written after the export
    reported: set[str] = field(default_factory=set)
    state: sampling.State | None = None  # the digests of the saved state, once it is sampled
    sampled_after: int = 0  # Steps.updates_within_steps at that time
    listing: dict[str, float] | None = None  # the likely folders' contents at the export
    has_weights: bool = False  # Scripts export an optimizer alone to read its learning rate.
    is_in_background: bool = False
    is_checkpoint: bool = False
    size: int = 0
    grew_at: float = field(default_factory=time.monotonic)


class Saves:
    """Groups a rank's file events into saves, and reports each save to the controller.

    common/file_events.py reports the writes of Python code, and writers.py those of native code.
    """

    def __init__(self, link: Link, steps: Steps) -> None:
        self.link = link
        self.steps = steps
        self.protection = Protection(link, self._count_weights)
        self.snapshots = Snapshots(link, steps)
        self.stage = 0  # counts the calls of a framework's training loop, such as Trainer.train
        self.ignores_writes = False
        self._lock = threading.RLock()
        self._trainer = threading.current_thread()
        self._present = Save(step=0)
        self._exported = self._present  # the newest save for which state was exported
        self._idle_exports = 0
        self._examined_at = 0.0
        # Unseen writes are searched for in the working directory and in the script's new folders.
        self._folders = deque([os.getcwd()], maxlen=_FOLDERS_MAX)
        # Rank 0 looks for the files of native writers, until it has seen a checkpoint written. A
        # later model may have another writer, so this is the number of parameters at that time.
        self._parameters_seen_written: int | None = None
        self._logs: set[str] = set()  # paths and families of files that are no checkpoints
        self._last_families: set[str] = set()
        steps.on_step.append(self._on_step)
        atexit.register(self.observe, self.protection.keep_replaced_models)
        file_events.listen(lambda event: self.observe(self._on_event, event))

    def observe(self, method: Callable[..., Any], *arguments: Any) -> Any:
        """Calls another method from any thread, and keeps its errors out of the script."""
        if self.link.is_detached or sys.is_finalizing() or self.snapshots.is_saving():
            return None
        with self._lock, file_events.muted():
            return self.link.guarded(method, *arguments)

    @contextlib.contextmanager
    def ignoring_writes(self) -> Iterator[None]:
        """What a library exports or writes within this block is no checkpoint."""
        self.ignores_writes = True
        try:
            yield
        finally:
            self.ignores_writes = False

    def is_idle(self) -> bool:
        """Whether writes need no attention, as while a new run caches its data."""
        return not self.steps.count and self.protection.guards_only_saves()

    def on_export(self, content: Content) -> Save:
        """Notes that the script has taken its weights, or its optimizer's state."""
        save = self._current(is_export=True)
        save.has_weights |= content == Content.WEIGHTS
        if self.ignores_writes or save.content >= content:
            return save
        is_first = not save.content
        save.content = content if self.steps.has_optimizer_state() else Content.STATE
        self._exported = save
        is_worthwhile = (
            self._idle_exports < _IDLE_EXPORTS_MAX
            or time.monotonic() > self._examined_at + _IDLE_SECONDS
        )
        if save.step and is_first and is_worthwhile:
            self._idle_exports += 1
            self._examined_at = time.monotonic()
            is_writer_seen = self._parameters_seen_written == len(self.steps.parameters())
            if self.link.rank == 0 and not is_writer_seen:
                save.listing = self._list_folders()
            self._sample(save)
        if save.paths or self.link.verdict == Verdict.PENDING:
            self._report(save)
        if is_first and save.opened and is_open(save.opened):
            save.first_file = save.opened
            self.protection.note_created(save.opened, save.step)
        return save

    def begin_write(self, path: str, has_weights: bool) -> Callable[[bool], None] | None:
        """Reports the start of a write whose end we will see, such as that of `torch.save`.

        Returns a function to call at the end with whether the write has succeeded, or None if the
        write belongs to no checkpoint. A call with False may precede the one with True.
        """
        save = self.on_export(Content.WEIGHTS) if has_weights else self._current()
        if not save.step or not save.content or self.ignores_writes:
            return None
        is_one_of_many = len(save.reported) >= _PATHS_MAX or _family_of(path) in self._logs
        if is_one_of_many and not has_weights:
            return None
        save.paths.append(path)
        self._sample(save)
        self._report(save, begins=True)

        has_ended = False

        def end(has_succeeded: bool) -> None:
            nonlocal has_ended
            if not has_ended:
                self.link.send(messages.Written(step=save.step, ends=True))
            has_ended = True
            if has_succeeded and has_weights:
                self._confirm(save, path)
            elif has_succeeded:
                self._measure(save)

        return end

    def _current(self, is_export: bool = False) -> Save:
        """Returns the save to which the calling thread's writes belong."""
        if threading.current_thread() is self._trainer:
            self.steps.notice_hand_written_update()
            return self._present
        # Another thread writes what the training thread has exported, perhaps some steps ago.
        is_fresh = time.monotonic() < self._exported.grew_at + _IDLE_SECONDS
        if self._exported.step and is_fresh and (is_export or not self._exported.is_checkpoint):
            self._exported.is_in_background = True
            return self._exported
        return self._present

    def _on_event(self, event: FileEvent) -> None:
        """Adds a change to the present save, and backs up the files that it would destroy."""
        is_new = not os.path.lexists(event.path)
        if event.change == Change.MAKE_FOLDER and event.path not in self._folders:
            self._folders.append(event.path)
        if event.change == Change.AMEND:
            self._logs.add(event.path)
        if event.change == Change.AMEND or (event.change == Change.MAKE_FOLDER and not is_new):
            return
        save = self._current()
        is_log = self.ignores_writes or _family_of(event.path) in self._logs
        step = 0 if is_log else save.step
        if not step and self.protection.guards_only_saves():
            return
        has_exported = bool(save.content)
        matters = has_exported or event.source or not is_new or event.change == Change.MAKE_FOLDER
        is_covered = matters and self.protection.covers(event, step, has_exported)
        if not step:
            if has_exported and is_new and event.change == Change.REPLACE:
                self.protection.note_created(event.path, step=0)
            if is_covered:
                self.protection.before(event, step, has_exported)
            return
        is_first = save.first_file in ("", event.source)
        if save.content and is_first and event.change in (Change.WRITE, Change.REPLACE):
            save.first_file = event.path
        if event.source:
            self._move(save, event.source, event.path)
        if event.change == Change.REMOVE:
            self._move(save, event.path, "")
        elif event.path not in save.paths:
            save.paths.append(event.path)
        if is_covered:
            self._report(save, replaces="" if is_new else event.path)
            self.protection.before(event, step, has_exported)
        if not is_new or event.change == Change.REMOVE:
            return
        # A file in another folder may have nothing to do with the checkpoint.
        is_sibling = os.path.dirname(event.path) == os.path.dirname(save.first_file)
        is_folder = event.change == Change.MAKE_FOLDER
        if is_covered and (is_folder or is_sibling):
            self.protection.note_created(event.path, save.step)
        else:
            save.opened = event.path

    def _move(self, save: Save, source: str, target: str) -> None:
        """Follows a rename of `source`, or its removal if `target` is empty."""
        moved = [each for each in save.paths if Path(each).is_relative_to(source)]
        for path in moved:
            save.paths.remove(path)
            if target:
                save.paths.append(target + path.removeprefix(source))
        if moved or target:
            self.link.send(messages.Moved(source=source, target=target))

    def _sample(self, save: Save) -> None:
        is_due = not save.state or save.sampled_after != self.steps.updates_within_steps
        if is_due and threading.current_thread() is self._trainer and save is self._present:
            save.state = self.steps.state()
            save.sampled_after = self.steps.updates_within_steps
            self.steps.sample_all()

    def _report(self, save: Save, begins: bool = False, replaces: str = "") -> None:
        """Sends the save's new paths to the controller.

        Blocks until the controller has recorded a likely checkpoint, and has finished a resume
        check that is due. So a script that has resumed wrongly is stopped before it overwrites
        anything.
        """
        if not save.step:
            return
        paths = [each for each in save.paths if each not in save.reported] if save.content else []
        if len(save.reported) >= _PATHS_MAX and not begins:
            paths = []
        if paths:
            self._sample(save)
            save.reported.update(paths)
            self.protection.note_checkpoint(paths)
        state = save.state or sampling.State()
        waits = bool(paths) or begins or self.link.verdict == Verdict.PENDING
        self.link.send(
            messages.Write(
                weights=state.weights,
                optimizer=state.optimizer,
                step=save.step,
                stage=self.stage,
                content=save.content,
                paths=paths,
                name=save.first_file,
                kept=self.protection.label(save.step),
                begins=begins,
                replaces=replaces,
                waits=waits,
                background=save.is_in_background,
            )
        )
        if waits:
            self.link.may_write.acquire()

    def _on_step(self) -> None:
        """Begins the next step's save, and checks whether the last export became a checkpoint."""
        with self._lock, file_events.muted():
            self.protection.keep_replaced_models()
            ended = self._present
            self._present = Save(step=self.steps.count + 1)
            self._trainer = threading.current_thread()
            if self._exported.step and time.monotonic() < self._exported.grew_at + _IDLE_SECONDS:
                self._find_unseen_writes(self._exported)
                self._measure(self._exported)
            if ended.is_checkpoint and ended.content == Content.STATE and self.link.rank == 0:
                for pattern in unmatched_patterns(
                    self.link.job.options["resume"], self.link.job.folder
                ):
                    self.link.warn(
                        Topic.COST, f"the script has saved, but nothing matches {{{pattern}}} yet"
                    )
            # Small files that are written at every step are logs.
            families = set() if ended.is_checkpoint else set(map(_family_of, ended.paths))
            self._logs |= families & self._last_families
            self._last_families = families

    def _list_folders(self) -> dict[str, float]:
        """Maps each file in the searched folders to its last change, and each subfolder to 0."""
        listing = {}
        for folder in self._folders:
            with contextlib.suppress(OSError), os.scandir(folder) as entries:
                found = [entry for entry, _ in zip(entries, range(_ENTRIES_MAX))]
                for entry in found if len(found) < _ENTRIES_MAX else []:
                    listing[entry.path] = 0 if entry.is_dir() else entry.stat().st_mtime
        return listing

    def _find_unseen_writes(self, save: Save) -> None:
        """Compares folder listings, since native code and other processes raise no file events."""
        before = save.listing
        save.listing = None
        if before is None or save.is_checkpoint or save.paths:
            return
        for path, changed in self._list_folders().items():
            is_log = not self._logs.isdisjoint((path, _family_of(path)))
            if before.get(path) != changed and not is_log and any(map(is_binary, files_in(path))):
                save.paths.append(path)
        if save.paths:
            save.is_in_background = True
            self._report(save)

    def _measure(self, save: Save) -> None:
        """Confirms the save as a checkpoint once its files are large enough for the weights.

        A folder or a background save may still be growing, so its size must be unchanged for a
        step.
        """
        if save.is_checkpoint or not save.paths or not save.has_weights:
            return
        # A folder holds the files of all ranks, so only rank 0 measures folders.
        paths = [each for each in save.paths if self.link.rank == 0 or not os.path.isdir(each)]
        if not paths:
            return
        try:
            sizes = {path: _binary_bytes(path) for path in paths}
        except FileNotFoundError:  # The save's writer is renaming files.
            return
        weights = self._count_weights()
        largest = max(sizes, key=lambda path: (min(sizes[path], weights), len(path)))
        if sum(sizes.values()) != save.size:
            save.size = sum(sizes.values())
            save.grew_at = time.monotonic()
            if save.is_in_background or os.path.isdir(largest):
                return
        if save.size > weights:
            self._confirm(save, largest)

    def _count_weights(self) -> int:
        return sum(each.numel() for each in sampling.local_shards(self.steps.parameters()))

    def _confirm(self, save: Save, name: str) -> None:
        save.is_checkpoint = True
        if save.content == Content.STATE and not save.is_in_background:
            self._parameters_seen_written = len(self.steps.parameters())
        self._idle_exports = 0
        self.link.send(messages.Written(step=save.step, name=name))


def _family_of(path: str) -> str:
    """Returns one name for paths that differ only in their numbers, such as `sample_12.png`."""
    return re.sub(r"[0-9]+", "0", path)


def _binary_bytes(path: str) -> int:
    return sum(file.stat().st_size for file in files_in(path) if is_binary(file))
