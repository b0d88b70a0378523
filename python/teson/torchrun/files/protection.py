"""Chooses which files a rank backs up before its script replaces or deletes them.

Backups go into the run's folder `kept`, in a subfolder whose name is a *label*: one for each save
and each attempt. The controller later has the nodes restore or discard a label's files. Unless the
job has just failed, the script must not notice the backups: no file of ours appears in the
script's folders, no node reads an old file, and the disk does not fill up.
"""

from __future__ import annotations

import contextlib
import errno
import os
import shutil
import stat
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any

from teson.common.audit_events import on_audit_event
from teson.common.file_events import Change, FileEvent, holds_data, is_muted, is_open
from teson.common.kept_files import SMALL_BYTES_MAX, KeptFiles, endangered_by
from teson.torchrun import messages
from teson.torchrun.files.mounts import mount_of
from teson.torchrun.link import Link
from teson.torchrun.messages import Topic, Verdict
from teson.torchrun.snapshots.files import remove

# A rank that saves no weights may still save its random state, or its position in the data. So this
# many other files get a backup between two steps.
_OTHER_FILES_MAX = 16
# The free space that a backup needs, in multiples of its size. The new save takes one multiple.
_ROOM_FOR_SAVE = 2
_ROOM_FOR_RUN = 10  # the same for backups that stay for the whole run
_NOT_LOADED = "-not-loaded"  # ends the label of weights that a restart has overwritten unread


def is_binary(file: Path) -> bool:
    """Whether the file may hold tensors: all common formats have a zero byte near the start."""
    if not os.path.isfile(file):  # A link may lead to a pipe, which would block.
        return False
    with contextlib.suppress(OSError), file.open("rb") as stream:
        return b"\0" in stream.read(1024)
    return False


def has_aliases(file: Path) -> bool:
    """Whether an open handle or a hard link would miss a write that replaces this file."""
    return file.exists() and (file.stat().st_nlink > 1 or is_open(str(file)))


def _inherited_from(folder: Path) -> list[object]:
    """Returns the group, access control list and stripes that a new file gets from `folder`."""
    status = folder.stat()
    inherited: list[object] = [status.st_gid if status.st_mode & stat.S_ISGID else None]
    for name in ("system.posix_acl_default", "lustre.lov", "ceph.dir.layout"):
        with contextlib.suppress(OSError):
            inherited.append(os.getxattr(folder, name))
    return inherited


class LoadedFiles:
    """The files that a restarted rank has read up to the end of its resume check."""

    def __init__(self, link: Link) -> None:
        self._link = link
        self._paths: set[str] = set()  # with their folders
        if link.verdict == Verdict.PENDING:
            on_audit_event("open", self._on_open)

    def add(self, path: Any) -> None:
        if self._link.verdict == Verdict.PENDING and not is_muted():
            with contextlib.suppress(Exception):  # It is no path, or Python is shutting down.
                if holds_data(os.fsdecode(path)):
                    file = Path(os.path.realpath(os.fsdecode(path)))
                    self._paths.update(map(str, (file, *file.parents)))

    def has_any_in(self, places: Iterable[str]) -> bool:
        return not self._paths.isdisjoint(places)

    def _on_open(self, path: Any, _: object, flags: int) -> None:
        if not flags & os.O_WRONLY:
            self.add(path)


class Protection:
    """Backs up the files that a save replaces, until that save is complete.

    After a restart, replaced files also stay under the attempt's label until the resume check has
    passed. A *foreign* file is one that is older than this run, such as an earlier run's
    checkpoint. Weights that a restart overwrites without having loaded them stay for good, since
    they may be the best model by a score that only a library's object has held.
    """

    def __init__(self, link: Link, count_weights: Callable[[], int]) -> None:
        job = link.job
        self.loaded = LoadedFiles(link)
        self._count_weights = count_weights
        self._is_restart = link.verdict == Verdict.PENDING and not job.past["was_completed"]
        # --resume ignores an earlier run's checkpoints, which a user may not expect to lose.
        self.keeps_foreign_files = bool(job.options["resume"]) and not job.past["saves"]
        self.can_rename = True
        self._saves_in_place = job.saves_in_place
        self._link = link
        self._folder = Path(job.kept)
        self._may_leave_traces = job.options["protect-files"] == "always"
        self._checkpoints: set[str] = set()  # the paths of earlier saves
        self._checkpoint_folders: set[str] = set()
        self._lasting_bytes = 0  # the size of the replaced files that stay
        self._unloaded = KeptFiles(self._folder / f"{job.label}{_NOT_LOADED}")
        self._removed_models: dict[Path, str] = {}  # with the labels of their backups
        # These fields describe the present save, and are reset when a later step saves.
        self._step = 0
        self._written: set[str] = set()
        self._other_files = 0
        self._bytes = 0
        self.note_checkpoint(path for save in job.past["saves"] for path in save["paths"])

    def label(self, step: int) -> str:
        """Returns the label of the save that follows this step."""
        return f"{self._link.job.label}-{step}"

    def guards_only_saves(self) -> bool:
        """Whether changes outside a save need no backup, as is usual in a healthy run."""
        return self._link.verdict == Verdict.RIGHT and not self._foreign_label()

    def note_checkpoint(self, paths: Iterable[str]) -> None:
        for path in paths:
            self._checkpoints.add(path)
            self._checkpoint_folders |= {path, os.path.dirname(path)}

    def covers(self, event: FileEvent, step: int, has_exported: bool) -> bool:
        """Whether this change may concern a checkpoint, and not just one of many cached files."""
        if step and step != self._step:
            self._step = step
            self._written.clear()
            self._other_files = 0
            self._bytes = 0
        if (
            has_exported
            or self._is_after_failure()
            or not self._checkpoints.isdisjoint((event.path, event.source))
        ):
            return True
        if (
            event.change == Change.REMOVE
            and os.path.dirname(event.path) in self._checkpoint_folders
        ):
            return True
        self._other_files += 1
        return self._other_files <= _OTHER_FILES_MAX

    def before(self, event: FileEvent, step: int, has_exported: bool) -> None:
        """Backs up the files that `event` would destroy. `step` is 0 outside a save."""
        for file in endangered_by(event):
            with self._tolerating_errors():
                self._keep(file, event, step, has_exported)
        if step:
            self._written.add(event.path)

    def keep_replaced_models(self) -> None:
        """Keeps the deleted, unloaded weights whose names are in use again, unlike old checkpoints.

        Call it when a step or the script ends, while the save's backups still exist.
        """
        while self._removed_models:
            file, label = self._removed_models.popitem()
            backup = KeptFiles(self._folder / label)
            if file.exists():
                with self._tolerating_errors():
                    self._unloaded.adopt(file, backup)
                self._warn_of_unloaded(is_kept=self._unloaded.holds(str(file)))

    def note_created(self, path: str, step: int) -> None:
        """Records a new path, which is removed if its save or an unchecked attempt is undone."""
        if self._link.verdict == Verdict.PENDING:
            self._link.send(messages.Created(path, self._link.job.label))
        elif step:
            self._link.send(messages.Created(path, self.label(step)))

    def staging_folder(self, target: Path) -> Path | None:
        """Returns a folder in which to write `target` before it is renamed into place.

        Returns None if the script could tell the result from a direct write.
        """
        if self._saves_in_place or not self.can_rename or not os.access(target.parent, os.W_OK):
            return None
        if target.exists():
            is_own = target.stat().st_uid == os.geteuid() and os.access(target, os.W_OK)
            if not is_own or has_aliases(target):
                return None
            if not self._has_room(target, _ROOM_FOR_SAVE * target.stat().st_size):
                self.make_room(target.parent)
                return None
        if self._is_near(target):
            self._folder.mkdir(exist_ok=True)
            if _inherited_from(self._folder) == _inherited_from(target.parent):
                return self._folder
        return target.parent if self._may_leave_traces else None

    def make_room(self, folder: Path) -> None:
        """Frees backups and compile caches on a nearly full disk. Later saves are in place."""
        remove([self._folder.with_name("compiled")])
        self._saves_in_place = True
        labels = [self.label(self._step), self._foreign_label()]
        labels += [each.name for each in self._folder.glob(f"*{_NOT_LOADED}")]
        if self._link.job.past["was_completed"]:
            labels.append(self._link.job.label)
        for label in filter(None, labels):
            KeptFiles(self._folder / label).discard()
        self._link.warn(
            Topic.AS_UNDER_TORCHRUN,
            f"the disk of '{mount_of(folder).folder}' has no room for a second checkpoint, so the "
            "script saves in place. A failure during a save can then destroy it",
        )

    @contextlib.contextmanager
    def _tolerating_errors(self) -> Iterator[None]:
        try:
            yield
        except FileNotFoundError:  # Another rank was first, or the save has just been completed.
            pass
        except OSError as error:
            self._link.warn(
                Topic.AS_UNDER_TORCHRUN,
                f"replaced files cannot be kept: {error.strerror or 'no hard links'}",
            )

    def _is_after_failure(self) -> bool:
        is_unsure = self._link.verdict in (Verdict.PENDING, Verdict.DOUBTFUL)
        return is_unsure and not self._link.job.past["was_completed"]

    def _is_near(self, file: Path) -> bool:
        """Whether the file is on the run folder's mount, and so can be linked or renamed there."""
        return mount_of(file.parent) == mount_of(self._folder)

    def _foreign_label(self) -> str:
        """Returns the label for foreign files, or an empty text if they get no backup."""
        fallback = "earlier-run" if self.keeps_foreign_files else ""
        return self._link.job.past["earlier_run"] or fallback

    def _has_room(self, file: Path, size: int) -> bool:
        """Whether `size` bytes fit. Rank 0 often saves alone; if another rank saves, all may."""
        writers = self._link.world_size if self._link.rank else 1
        disk = shutil.disk_usage(file.parent)
        return disk.free >= writers * size or not disk.total

    def _keep(self, file: Path, event: FileEvent, step: int, has_exported: bool) -> None:
        """Backs up one file under each label that needs it, if the disk has room."""
        job = self._link.job
        status = file.lstat()
        is_truncated = event.change == Change.WRITE
        if str(file) in self._written or (is_truncated and not status.st_size):
            return
        is_result = step or has_exported or job.past["was_completed"]
        if is_truncated and not (is_result or is_binary(file)):
            return  # This is a log or a settings file, which each start writes anew.
        is_foreign = status.st_mtime_ns < job.past["run_began_ns"]
        is_unloaded = not is_foreign and self._is_unloaded_model(file, status, step, has_exported)
        if is_unloaded and file.is_relative_to(event.path):
            self._before_unloaded(file, event.change, step)
        if self._saves_in_place or (is_truncated and has_aliases(file)):
            return

        if is_foreign:
            labels = self._labels_of_foreign(file, status) if step or has_exported else []
        else:
            labels = self._labels_of_own(file, status, step, is_truncated and has_exported)
        if not labels:
            return
        self._bytes += status.st_size
        if not self._has_room(file, _ROOM_FOR_SAVE * self._bytes):
            return self.make_room(file.parent)
        for label in labels:
            is_recovery = label == job.label and self._is_after_failure()
            KeptFiles(self._folder / label).keep(
                file,
                is_truncated=is_truncated and label == labels[-1],
                may_link=mount_of(file.parent).is_coherent,
                may_hide=is_recovery or self._may_leave_traces,
                may_copy=is_recovery,  # Copying in a healthy job would slow down every save.
            )

    def _is_unloaded_model(
        self, file: Path, status: os.stat_result, step: int, has_exported: bool
    ) -> bool:
        """Whether an earlier attempt has saved weights here, and this one has not loaded them."""
        job = self._link.job
        is_earlier = status.st_mtime_ns < job.attempt_began_ns
        if not (self._is_restart and is_earlier) or self.loaded.has_any_in([str(file)]):
            return False
        if status.st_size <= self._count_weights() or not is_binary(file):
            return False
        saves = job.past["saves"]  # only the newest ones
        save = next((each for each in saves if any(map(file.is_relative_to, each["paths"]))), None)
        if save is None and not has_exported:
            return False
        resumed = self._resumed_save()
        if not step:  # The weights are those that the script has just loaded.
            return save is not None and save["complete"] and save is not resumed
        repeats_interrupted_save = save is not None and not (save["complete"] or save is resumed)
        # Before the verdict, the script repeats a stage. After a doubt, all files stay anyway.
        return self._link.verdict == Verdict.RIGHT and not repeats_interrupted_save

    def _resumed_save(self) -> messages.SaveRecord | None:
        saves = self._link.job.past["saves"]
        if self._link.verdict != Verdict.PENDING:  # A later save to the same path may be undone.
            saves = [each for each in saves if each["step"] <= self._link.job.resumed_step]
        return next((each for each in saves if self.loaded.has_any_in(each["paths"])), None)

    def _before_unloaded(self, file: Path, change: Change, step: int) -> None:
        """Keeps weights that this restart has not loaded, or stops the job before they are lost."""
        saves = (each for each in self._link.job.past["saves"] if each["complete"])
        written = [each["step"] for each in saves if any(map(file.is_relative_to, each["paths"]))]
        if change == Change.REMOVE and len(written) < 2:  # Usually it is an old checkpoint.
            self._removed_models[file] = self.label(step) if step else self._link.job.label
            return
        resumed = self._resumed_save()
        # A validation at the start comes before the variables are restored.
        if resumed and not step and written and written[0] < resumed["step"]:
            self._stop_before(file, "no step has come yet. Save the best score in the checkpoint")
        try:
            self._keep_unloaded(file, change)
        except FileNotFoundError:  # Another rank was first.
            return
        except OSError as error:
            self._stop_before(file, f"no backup can be made: {error.strerror}. Move it aside")
        self._warn_of_unloaded(is_kept=self._unloaded.holds(str(file)))

    def _keep_unloaded(self, file: Path, change: Change) -> None:
        """Makes a copy where a hard link would not do. That costs time only once in a restart."""
        if shutil.disk_usage(self._folder.parent).free < _ROOM_FOR_SAVE * file.lstat().st_size:
            raise OSError(errno.ENOSPC, "the run folder's disk lacks room")
        may_link = mount_of(file.parent).is_coherent and change != Change.WRITE
        self._unloaded.keep(file, may_link=may_link, may_hide=self._may_leave_traces)

    def _stop_before(self, file: Path, why: str) -> None:
        if self._link.job.options["resume-check"] == "stop":
            self._link.stop_job(
                f"the restart was stopped before it replaced '{file}', which it has not loaded and "
                f"which may be the best model so far: {why}, or accept the loss with "
                "--resume-check=warn"
            )

    def _warn_of_unloaded(self, is_kept: bool) -> None:
        fate = f"kept in '{self._unloaded.folder}'" if is_kept else "lost"
        self._link.warn(
            Topic.NOT_CHECKED,
            f"this restart overwrites weights that it has not loaded. The earlier files are {fate}",
        )

    def _can_keep_for_good(self, file: Path, status: os.stat_result) -> bool:
        self._lasting_bytes += status.st_size
        has_room = self._has_room(file, _ROOM_FOR_RUN * self._lasting_bytes)
        return has_room and self._can_keep_unseen(file)

    def _can_keep_unseen(self, file: Path) -> bool:
        return mount_of(file.parent).is_coherent and (self._is_near(file) or self._may_leave_traces)

    def _labels_of_own(
        self, file: Path, status: os.stat_result, step: int, is_saved_in_place: bool
    ) -> list[str]:
        """Returns the labels for a file of this run.

        The attempt's label holds the file until the resume is checked, and the save's label until
        the save is complete.
        """
        job = self._link.job
        labels = []
        if status.st_mtime_ns < job.attempt_began_ns and self._link.verdict != Verdict.RIGHT:
            is_copied = status.st_size <= SMALL_BYTES_MAX
            if is_copied or self._is_after_failure() or self._can_keep_unseen(file):
                labels.append(job.label)
        if step and self._link.verdict != Verdict.PENDING:
            if self._can_keep_unseen(file):
                labels.append(self.label(step))
            elif is_saved_in_place:
                self._warn_of_overwriting(file)
        return labels

    def _labels_of_foreign(self, file: Path, status: os.stat_result) -> list[str]:
        """Returns the labels for a foreign file, and warns that the script is replacing it."""
        # A checkpoint also has text files, but such files alone may be mere logs.
        may_be_text = self._link.job.past["earlier_run"] or self._lasting_bytes
        if not (may_be_text or is_binary(file)) or not self._foreign_label():
            return []
        may_keep = self._can_keep_for_good(file, status)
        text = "this run replaces files that it neither wrote nor resumed from"
        place = self._folder / self._foreign_label()
        self._link.warn(
            Topic.AS_UNDER_TORCHRUN,
            f"{text}. They are kept in '{place}'" if may_keep else f"{text}, for good",
        )
        return [self._foreign_label()] if may_keep else []

    def _warn_of_overwriting(self, file: Path) -> None:
        mount = mount_of(file.parent)
        remedy = "give each checkpoint a new name"
        if not self._is_near(file):
            remedy += ", or put --run-dir on that file system"
        self._link.warn(
            Topic.AS_UNDER_TORCHRUN,
            f"the script overwrites its checkpoint on '{mount.folder}', where the old one cannot "
            f"be kept. To survive a failure during a save, {remedy}",
        )
