"""Chooses which files a rank keeps before its script replaces or deletes them.

They go below the run's folder `kept`, under a label. The controller has the nodes put them back or
discard them.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import stat
from collections.abc import Iterator
from pathlib import Path

from teson.common.file_events import Change, FileEvent
from teson.common.kept_files import KeptFiles, endangered_by
from teson.torchrun.link import Link
from teson.torchrun.messages import Verdict


def is_binary(file: Path) -> bool:
    """Every common format of tensors has a zero byte near its start."""
    if not os.path.isfile(file):  # A link may lead to a pipe, which would block.
        return False
    with contextlib.suppress(OSError), file.open("rb") as stream:
        return b"\0" in stream.read(1024)
    return False


def is_open(path: str) -> bool:
    for descriptor in os.listdir("/proc/self/fd"):
        with contextlib.suppress(OSError):
            if os.readlink(f"/proc/self/fd/{descriptor}") == path:
                return True
    return False


def has_aliases(file: Path) -> bool:
    """Open handles and hard links see a write only if it goes to this very file."""
    return file.exists() and (file.stat().st_nlink > 1 or is_open(str(file)))


class Protection:
    def __init__(self, link: Link) -> None:
        job = link.job
        # This run will not resume from an earlier one's checkpoint, which may surprise the user.
        self.keeps_foreign_files = bool(job["options"]["resume"]) and not job["saves"]
        self.saves_in_place: bool = job["saves_in_place"]
        self._link = link
        self._step = 0  # of the newest save
        self._written: set[str] = set()  # in that save

    def label(self, step: int) -> str:
        return f"{self._link.job['label']}-{step}"

    def before(self, event: FileEvent, step: int, has_exported: bool) -> None:
        """`step`: of the save that this change belongs to, or 0."""
        if step and step != self._step:
            self._step = step
            self._written.clear()
        for file in endangered_by(event):
            with self._tolerating_errors():
                self._keep(file, step, has_exported, is_truncated=event.change == Change.WRITE)
        if step:
            self._written.add(event.path)

    def note_created(self, path: str, step: int) -> None:
        """The path goes away again if this save, or an attempt without a verdict, is undone."""
        is_pending = self._link.verdict == Verdict.PENDING
        if step or is_pending:
            label = self._link.job["label"] if is_pending else self.label(step)
            with self._tolerating_errors():
                self._kept(label).note_created(path)

    @contextlib.contextmanager
    def _tolerating_errors(self) -> Iterator[None]:
        try:
            yield
        except FileNotFoundError:  # Another rank was first, or the save has just been completed.
            pass
        except OSError as error:
            self._link.warn(f"replaced files cannot be kept: {error.strerror or 'no hard links'}")

    def make_room(self, folder: Path) -> None:
        """From now on, a save takes no more space than under torchrun."""
        self.saves_in_place = True
        self._kept(self.label(self._step)).discard()
        self._link.warn(
            f"the disk of '{folder}' has no room for a second checkpoint, so the script saves in "
            "place. A failure during a save can then destroy it"
        )

    def _kept(self, label: str) -> KeptFiles:
        return KeptFiles(Path(self._link.job["kept"], label))

    def _keep(self, file: Path, step: int, has_exported: bool, is_truncated: bool) -> None:
        job = self._link.job
        status = file.lstat()
        if (
            self.saves_in_place
            or (is_truncated and not status.st_size)
            or str(file) in self._written
        ):
            return
        if is_truncated and not (step or has_exported or job["was_completed"] or is_binary(file)):
            return  # Logs and settings, which each start writes anew.
        if is_truncated and has_aliases(file):
            return
        is_of_save = step and self._link.verdict != Verdict.PENDING
        if status.st_mtime_ns < job["run_began_ns"]:
            if not (self.keeps_foreign_files and (step or has_exported) and is_binary(file)):
                return
            labels = ["earlier-run"]
            self._link.warn(
                "this run replaces files that it neither wrote nor resumed from. They are kept in "
                f"'{job['kept']}/earlier-run'"
            )
        else:
            labels = [self.label(step)] if is_of_save else []
            if status.st_mtime_ns < job["attempt_began_ns"] and self._link.verdict != Verdict.RIGHT:
                labels.insert(0, job["label"])
        if not labels:
            return
        disk = shutil.disk_usage(file.parent)
        if stat.S_ISREG(status.st_mode) and disk.free < status.st_size < disk.total:
            return self.make_room(file.parent)
        for label in labels:
            self._kept(label).keep(
                file,
                is_truncated=is_truncated and label == labels[-1],
                may_copy=label != self.label(step),  # That would slow down every save.
            )
