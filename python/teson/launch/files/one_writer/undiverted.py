"""Stops the run if several workers write a file through native code, in a block that all run.

No overlay can divert such a write, so every worker makes it. A worker finds these files among the
kernel's notices, as those that Python has not announced. If the kernel does not name the writer, it
may be another job. The file then counts if it was written during each worker's block, more than
once, and neither before nor afterwards.
"""

from __future__ import annotations

import os
import socket
import time
import uuid
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path
from typing import Any

from teson.common.file_events import Change, FileEvent, muted
from teson.common.journal import databases
from teson.common.kept_files import files_in
from teson.common.own_code import is_scripts_call
from teson.launch import Refusal
from teson.launch.compat import Original
from teson.launch.runtime import notes, process
from teson.notices import Accepted, Notice, accepts_changes

from ..unshared import UnsharedPaths
from .written_files import WrittenFiles

_FOLDERS_MAX = 256
_POLL_SECONDS = 0.01


class UndivertedWrites:
    """Watches the working folder, and the folders that the script has made or written to."""

    def __init__(
        self, run_dir: str, unshared: UnsharedPaths, warn: Callable[[Notice], None], workers: int
    ) -> None:
        # A main process that goes first lists its folders, which the others may never touch.
        self._list = Path(run_dir, "session_notes", "folders_of_the_script").absolute()
        self._listed: set[str] = set()
        self._unshared = unshared
        self._warn = warn
        self._workers = workers
        self._name = uuid.uuid4().hex  # of this process, among the workers
        self._written: WrittenFiles | None = None  # until the first block
        self._folders: dict[str, bool] = {}  # whether each folder is watched yet
        self.known: set[str] = set()  # the files that Python has written, or that were named
        self._blocks: list[bool] = []  # whether several workers write in each; the innermost last
        self._rounds = 0
        self._writes = Counter[str]()  # how often each file was written since the last round began
        self._witnessed: set[str] = set()  # the files that were written during a block of ours
        self._foreign: set[str] = set()  # those that were first written at another time
        self._began = 0.0  # when the outermost block did

    def note(self, event: FileEvent) -> None:
        is_folder = event.change == Change.MAKE_FOLDER
        self.add_folder(event.path if is_folder else os.path.dirname(event.path))
        self.known.add(event.path)
        if self._blocks and event.change == Change.REPLACE:
            moved = map(str, files_in(event.source))
            self.known.update(event.path + each.removeprefix(event.source) for each in moved)

    def add_folder(self, folder: str) -> None:
        if folder not in self._folders and len(self._folders) < _FOLDERS_MAX and is_scripts_call():
            self._folders[folder] = False
        if self._blocks and self._folders.get(folder) is False:
            self._watch_folders()

    def make_folder(
        self, original: Original, path: Any, *others: object, **keywords: object
    ) -> None:
        """Wraps `os.mkdir`, whose event comes before the kernel can watch the folder."""
        original(path, *others, **keywords)
        if self._blocks:
            self._watch_folders()

    @contextmanager
    def in_round(self, rounds: int) -> Iterator[None]:
        """Surrounds a round, whose files have a single writer."""
        with self.watching(has_several_writers=False) if self._blocks else nullcontext():
            if self._written:
                self._take()
            self._foreign |= self._writes.keys() - self._witnessed - self.known
            self._writes.clear()
            yield
        self._rounds = rounds

    def on_program(self, has_ended: bool) -> None:
        """Tells the files of a program that runs freely from those of this process."""
        if self._blocks and process.is_main_thread():
            self._report_written(by_program=has_ended)

    @muted()
    def share_folders(self) -> None:
        with suppress(OSError), self._list.open("ab") as file:
            file.write(
                b"".join(os.fsencode(x) + b"\0" for x in self._folders.keys() - self._listed)
            )
        self._listed.update(self._folders)

    def _count_witness(self, path: str, by_program: bool) -> None:
        """The worker that reports last decides, since all have then made their writes."""
        self._witnessed.add(path)
        key = path, by_program, self._rounds
        host = socket.gethostname()
        # A worker may have begun to watch the folder only after another's write.
        versions = self._join(("versions", key, host), str(os.stat(path).st_mtime_ns))
        on_host = self._join(("witnesses", key, host))
        if self._join(("witnesses", key)) < self._workers:
            return
        self._take()
        writes = self._writes[path]
        if max(writes, versions) < min(on_host, 2):  # Simultaneous writes may count as one.
            return
        # Another job that has written several times during the block will do so again.
        end = 2 * time.monotonic() - self._began
        while time.monotonic() < end and self._writes[path] == writes:
            time.sleep(_POLL_SECONDS)
            self._take()
        self.known.add(path)
        if self._writes[path] == writes:
            self._stop(path)

    def _count_writer(self, path: str) -> None:
        """A file with a name of this worker's own has no other writer."""
        if self._join(("native writers", path, self._unshared.host_of(path), self._rounds)) > 1:
            self.known.add(path)
            self._stop(path)

    def _stop(self, path: str) -> None:
        problem = (
            f"several workers have written '{path}' through native code or a program, in a guarded "
            "block that all workers run, so that file may be damaged. Write it in job.once()"
        )
        if not accepts_changes():
            process.worker().fail(Refusal(f"{problem}, or give --accept-changes"))
        self._warn(Accepted(problem))

    def _join(self, key: object, member: str = "") -> int:
        """Adds this worker or another `member` to a group, and returns the group's size."""
        group = notes.path_of(key, per_session=True).with_suffix("")
        group.mkdir(parents=True, exist_ok=True)
        (group / (member or self._name)).touch()
        return len(os.listdir(group))

    @contextmanager
    def watching(self, has_several_writers: bool = True) -> Iterator[None]:
        """Surrounds a block that several workers run, or a part of one."""
        self._written = self._written or WrittenFiles()
        with muted(), suppress(OSError):
            self._listed.update(map(os.fsdecode, self._list.read_bytes().split(b"\0")[:-1]))
        for folder in (os.getcwd(), *sorted(self._listed)[:_FOLDERS_MAX]):
            self._folders.setdefault(folder, False)
        self._watch_folders()
        if self._blocks:
            self._report_written()
        else:
            self._began = time.monotonic()
        self._take()
        self._blocks.append(has_several_writers)
        try:
            yield
            self._report_written()
        finally:
            self._blocks.pop()

    def _watch_folders(self) -> None:
        assert self._written
        for folder, is_watched in list(self._folders.items()):
            if not is_watched:
                self._folders[folder] = self._written.watch(folder)

    def _take(self) -> dict[str, bool | None]:
        assert self._written
        notices = self._written.take()
        self._writes.update(path for path, _ in notices)
        return dict(notices)

    @muted()
    def _report_written(self, by_program: bool = False) -> None:
        paths = self._take()
        if not self._blocks[-1]:
            return
        for path in filter(self._is_undiverted, sorted(paths)):
            with suppress(OSError):  # The script must not fail for want of a note.
                if paths[path]:
                    self._count_writer(path)
                elif (paths[path] is None or by_program) and path not in self._foreign:
                    self._count_witness(path, by_program)

    def _is_undiverted(self, path: str) -> bool:
        if path in self.known or path.rpartition("-")[0] in databases.connected:
            return False
        # A library that writes under a temporary name and renames leaves a whole file.
        return os.path.isfile(path) and not os.path.islink(path) and path not in self._unshared
