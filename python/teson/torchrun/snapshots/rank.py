"""A rank's part in taking a snapshot and in resuming from one, whatever the framework."""

from __future__ import annotations

import os
import shutil
import tempfile
import threading
import time
from collections import deque
from collections.abc import Callable
from pathlib import Path
from typing import Any

from teson.common.audit_events import on_audit_event
from teson.common.cache import make_private_folder
from teson.common.file_events import is_muted, muted
from teson.torchrun import messages, sampling
from teson.torchrun.link import Claim, Link
from teson.torchrun.messages import Topic, Verdict
from teson.torchrun.snapshots import files
from teson.torchrun.steps import Steps

# These estimates hold until a snapshot has been measured. The first snapshot goes straight to
# storage, since its size is unknown.
_BYTES_PER_PARAMETER = 12
_STORAGE_BYTES_PER_SECOND = 500e6
_MEMORY_BYTES_PER_SECOND = 1e9
# A failed save is reported only after this time. If the loss of another rank was the cause,
# the controller ends this rank first, and snapshots are not blamed.
_PEER_LOSS_SECONDS = 15


class Snapshots:
    """Saves a framework's state when the controller orders it, and verifies it before a load."""

    def __init__(self, link: Link, steps: Steps) -> None:
        self._saving_thread: threading.Thread | None = None
        self._link = link
        self._steps = steps
        self._offered_stage: int | None = None
        self._output = ""
        self._loaded: Path | None = None
        self._folders: deque[Path] = deque(maxlen=4)  # snapshots that may still exist
        self._older_file = ""  # a file that the script has opened in one of its own checkpoints
        if snapshot := link.job.snapshot:
            saves = (each for each in link.job.past["saves"] if each["stage"] == snapshot["stage"])
            self._older = tuple(f"{path}/" for save in saves for path in save["paths"])
            on_audit_event("open", self._notice_older_file)

    def is_saving(self) -> bool:
        """Whether the calling thread is writing a snapshot, which must not count as a save."""
        return self._saving_thread is threading.current_thread()

    def find(self, stage: int) -> Path | None:
        """Returns the folder of the snapshot that this stage can resume from, if there is one."""
        link = self._link
        snapshot = link.job.snapshot
        if not snapshot or snapshot["stage"] != stage or link.verdict != Verdict.PENDING:
            return None
        return None if self._steps.count else Path(snapshot["path"])

    def verify(self) -> None:
        """Checks this rank's files before they are loaded. If any is bad, the job restarts."""
        link = self._link
        assert link.job.snapshot
        link.join(Claim.TRAINS)
        self._loaded = Path(link.job.snapshot["path"])
        self._folders.append(self._loaded)
        self._refuse_mixture()
        try:
            files.verify_part(self._loaded, link.rank)
        except (OSError, ValueError, KeyError) as error:
            self.refuse(str(error))
        link.send(messages.SnapshotLoaded())

    def refuse(self, why: str, is_final: bool = False) -> None:
        """Has the controller restart the job from the script's own checkpoint. Never returns."""
        self._end_attempt(messages.SnapshotRefused(text=why, is_final=is_final))

    def make_room(self) -> None:
        """Deletes the snapshots, since the script's own save has met a full disk or a quota."""
        files.remove(self._folders)
        self._link.send(messages.SnapshotsRemoved())

    def offer(
        self, stage: int, output: str, is_sharded: bool, find_obstacle: Callable[[], str]
    ) -> None:
        """Tells the controller, once in each stage, whether this rank can take snapshots.

        `output` is the folder to which the script saves. `find_obstacle` returns a reason against
        snapshots, or an empty text.
        """
        if stage == self._offered_stage or not self._steps.count:
            return
        self._offered_stage = stage
        self._output = os.path.abspath(output)
        job = self._link.job
        is_asked = job.options["snapshots"] != "auto" or job.options["protect-files"] == "always"
        folder = files.choose_folder(Path(job.kept).parent, Path(output), may_leave_run=is_asked)
        shards = sampling.local_shards(self._steps.parameters())
        size = _BYTES_PER_PARAMETER * sum(each.numel() for each in shards)
        parts = self._link.world_size if is_sharded else 1
        obstacle = find_obstacle()
        if folder is None or "://" in output:
            obstacle = f"--run-dir is not on the file system of '{output}'"
        elif shutil.disk_usage(folder.parent).free < 4 * size * parts:
            obstacle = f"the disk of '{folder}' is nearly full"
        self._link.send(
            messages.SnapshotOffered(
                stage=stage,
                folder=str(folder),
                next_stall=size / _STORAGE_BYTES_PER_SECOND,
                obstacle=obstacle,
            )
        )

    @muted()
    def take_if_due(self, stage: int, save: Callable[[Path], None]) -> None:
        """Takes an ordered snapshot with `save(folder)`. All ranks call this between two steps."""
        link = self._link
        order = link.due_snapshot
        if not order:
            return
        link.due_snapshot = None
        if order["stage"] != stage:
            return link.send(messages.SnapshotWritten(error="its training has ended"))
        began = time.monotonic()
        self._folders.append(Path(order["path"]))
        link.guarded(self._steps.sample_all, True)
        self._saving_thread = threading.current_thread()
        try:
            # The data loaders need shared memory too.
            room = files.free_memory() / 2
            place = files.MEMORY if 0 < order["node_bytes"] < room else Path(order["path"])
            make_private_folder(place)
            prefix = files.staging_prefix(link.job.kept)
            staged = Path(tempfile.mkdtemp(prefix=prefix, dir=place))
            save(staged)
            part = files.Part(staged)
        except (KeyboardInterrupt, SystemExit):
            raise
        except BaseException as error:  # as torch.distributed.checkpoint raises
            time.sleep(_PEER_LOSS_SECONDS)
            self._end_attempt(messages.SnapshotFailed(text=f"saving one raised {error!r}"))
        finally:
            self._saving_thread = None
        stall = time.monotonic() - began
        report = messages.SnapshotWritten(self._steps.count, stage, stall, next_stall=stall)
        if not order["node_bytes"] and part.size < room:
            report.next_stall = min(stall, part.size / _MEMORY_BYTES_PER_SECOND)
        elif place != files.MEMORY and part.size:
            link.warn(
                Topic.COST, f"snapshots stall training for longer, since {files.MEMORY} lacks room"
            )
        threading.Thread(target=self._store, args=(part, order, report, began), daemon=True).start()

    @muted()
    def _store(
        self,
        part: files.Part,
        order: messages.SnapshotOrder,
        report: messages.SnapshotWritten,
        began: float,
    ) -> None:
        # A user who deletes the output folder or the last checkpoint wants to go back.
        needs = list(filter(os.path.exists, (self._output, order["after"])))
        try:
            part.store(Path(order["path"]), self._link.rank, needs)
            report.free = shutil.disk_usage(order["path"]).free
        except OSError as error:
            report.error = str(error)
        report.seconds = time.monotonic() - began
        report.bytes = part.size
        self._link.send(report)

    def _notice_older_file(self, file: Any, _: object, flags: int) -> None:
        if self._steps.count or self._link.is_detached or is_muted():
            return
        if isinstance(file, int) or flags & (os.O_WRONLY | os.O_RDWR):
            return
        path = os.path.realpath(os.fsdecode(file))
        if f"{path}/".startswith(self._older) and os.path.isfile(path):
            self._older_file = path
            self._refuse_mixture()

    def _refuse_mixture(self) -> None:
        """Refuses the snapshot if the script also loads from an older checkpoint, as for an EMA."""
        if self._loaded and self._older_file:
            text = f"the script also reads '{self._older_file}', which is of an earlier step"
            self.refuse(text, is_final=True)

    def _end_attempt(self, report: messages.RankReport) -> None:
        """Reports, and blocks until the rank is killed, since a script could catch an exception."""
        self._link.send(report)
        threading.Event().wait()
