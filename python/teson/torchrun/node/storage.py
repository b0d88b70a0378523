"""A node's work on files, with a separate thread because storage may stall for minutes."""

from __future__ import annotations

import concurrent.futures
import os
from pathlib import Path

from teson.common.kept_files import KeptFiles
from teson.common.replacing import replacing
from teson.torchrun import messages
from teson.torchrun.channel import Channel
from teson.torchrun.checkpoints import resume_arguments
from teson.torchrun.messages import Topic
from teson.torchrun.snapshots import files as snapshot_files

_PATIENCE_SECONDS = 5


def write_record(record: messages.Recorded) -> None:
    if not record.text:
        return Path(record.path).unlink(missing_ok=True)
    with replacing(Path(record.path)) as file:
        file.write(record.text.encode())


class Storage:
    """Finds the checkpoint to resume from, and restores or removes backups and snapshots."""

    def __init__(self, controller: Channel, prepared: messages.Prepare) -> None:
        self.thread = concurrent.futures.ThreadPoolExecutor(1)
        self._controller = controller
        self._prepared = prepared
        self._kept = Path(prepared.kept)

    def wait(self, is_needed: bool) -> None:
        """Waits for the work so far, but only briefly if the job can go on without it."""
        last = self.thread.submit(lambda: None)
        concurrent.futures.wait([last], None if is_needed else _PATIENCE_SECONDS)

    def survey(self, order: messages.Survey, changes: list[str]) -> None:
        """Reports the checkpoint that --resume would load, and whether any save still exists."""
        past = order.past
        options = self._prepared.options
        if not options["replicas"]:  # No rank runs, so a lost node has left any staged files.
            self.thread.submit(lambda: snapshot_files.remove(self._kept.glob(".staged-*")))
        resume = resume_arguments(options["resume"], past, copies=self._kept.with_name("resume"))
        if resume.warning:
            self._controller.send(messages.Notice(Topic.COST, resume.warning))
        names = [save["name"] for save in past["saves"] if past["is_repeated"]]
        has_any = any("://" in name or os.path.exists(name) for name in names)
        for label in past["unfinished"]:  # The script may have deleted the saves, and not the user.
            has_any = has_any or any(map(KeptFiles(self._kept / label).holds, names))
        self._controller.send(
            messages.Surveyed(
                words=resume.words,
                paths=resume.chosen,
                has_earlier=resume.has_earlier,
                changes=changes,
                has_lost_checkpoints=bool(names) and not has_any,
            )
        )

    def note_created(self, created: messages.Created) -> None:
        self.thread.submit(KeptFiles(self._kept / created.label).note_created, created.path)

    def restore(self, order: messages.Prepare | messages.Settle) -> None:
        """Restores the backups that the order names. No rank may be running."""
        prefix = snapshot_files.staging_prefix(str(self._kept))
        snapshot_files.remove(snapshot_files.MEMORY.glob(f"{prefix}*"))
        try:
            for label in order.restore:
                # The first node to make this folder restores the label. File locks may be local.
                try:
                    (self._kept / label / f"claim-{self._prepared.instance}-{order.kind}").mkdir()
                except (FileExistsError, FileNotFoundError):
                    continue
                aside = KeptFiles(self._kept / f"{label}-undone")
                KeptFiles(self._kept / label).restore(
                    aside, is_reversible=label.endswith("-undone")
                )
        except OSError as error:
            text = f"some files could not be put back from '{self._kept}': {error}"
            remedy = "Fix the storage, and copy the missing files from there"
            self._controller.send(messages.MustStop(f"{text}. {remedy}"))

    def settle(self, order: messages.Settle, is_first_node: bool) -> None:
        """Removes obsolete snapshots and backups. At an attempt's end, it also restores backups."""
        snapshot_files.remove(map(Path, order.snapshots), is_first_node)
        if order.is_last:
            self.restore(order)
            if not order.kills:  # The script has succeeded.
                snapshot_files.remove([self._kept.with_name("compiled")], is_first_node)
        for label in order.discard:
            snapshot_files.remove(KeptFiles(self._kept / label).folders(), is_first_node)
