"""Stops the run if several workers write a file through native code, in a block that all run.

No overlay can divert such a write, so every worker makes it. A worker finds these files among the
kernel's notices, as those that Python has not announced. If the kernel does not name the writer, it
may be another job, and the file gets only a warning.
"""

from __future__ import annotations

import itertools
import os
import uuid
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from pathlib import Path

from teson.common.file_events import Change, FileEvent, muted
from teson.common.journal import databases
from teson.common.kept_files import files_in
from teson.common.own_code import is_scripts_call
from teson.launch import Refusal
from teson.launch.runtime import notes, process
from teson.notices import Accepted, NotChecked, Notice, accepts_changes

from .. import landlock
from ..unshared import UnsharedPaths
from .written_files import WrittenFiles

_FOLDERS_MAX = 256
_SCANNED_MAX = 4096  # files in a block's new folders
_NOTED_MAX = 16  # files of one block
_WARNINGS_MAX = 3  # There may be a new file in every step.


class _SharedList:
    """A list of paths in the run's folder, which all workers read."""

    def __init__(self, run_dir: str, name: str) -> None:
        self._file = Path(run_dir, "session_notes", name).absolute()

    @muted()
    def add(self, paths: list[str]) -> None:
        if new := set(paths).difference(self.read()):
            with suppress(OSError), self._file.open("ab") as file:
                file.write(b"".join(os.fsencode(each) + b"\0" for each in sorted(new)))

    @muted()
    def read(self) -> list[str]:
        with suppress(OSError):
            return list(map(os.fsdecode, self._file.read_bytes().split(b"\0")[:-1]))
        return []


class UndivertedWrites:
    """Watches the working folder, and the folders that the script has made or written to."""

    def __init__(
        self, run_dir: str, unshared: UnsharedPaths, warn: Callable[[Notice], None], workers: int
    ) -> None:
        # A main process that goes first lists these paths for the other workers.
        self._first_files = _SharedList(run_dir, "files_of_native_code")
        self._first_folders = _SharedList(run_dir, "folders_of_the_script")
        self._unshared = unshared
        self._warn = warn
        self._workers = workers
        self._name = uuid.uuid4().hex  # of this process, among the workers
        self._written: WrittenFiles | None = None  # until the first block
        self._folders: dict[str, bool] = {}  # whether each folder is watched yet
        self.known: set[str] = set()  # the files that Python has written, or that were named
        # Each running block has a function that takes its files. The innermost block is last.
        self._reports: list[Callable[[str], None] | None] = []  # None ignores all files.
        self.rounds = 0
        self._new_folders: set[str] = set()  # those that the running blocks have made
        self._scanned: set[str] = set()  # the files that were found in these folders
        self._warnings = 0

    def note(self, event: FileEvent) -> None:
        is_folder = event.change == Change.MAKE_FOLDER
        folder = event.path if is_folder else os.path.dirname(event.path)
        if folder not in self._folders and len(self._folders) < _FOLDERS_MAX and is_scripts_call():
            self._folders[folder] = False
            if self._reports and os.path.exists(folder):
                self._watch_folders()
        self.known.add(event.path)
        if not self._reports:
            return
        if is_folder and not os.path.exists(folder) and is_scripts_call():
            self._new_folders.add(folder)
        elif event.change == Change.REPLACE:
            # Only the main process's own finding counts once the file has another name.
            if self._reports[-1] == self._name_file:
                self._report_written()
            moved = map(str, files_in(event.source))
            self.known.update(event.path + each.removeprefix(event.source) for each in moved)

    def leading(self) -> AbstractContextManager[None]:
        """Surrounds a block on the main process, while the others run it too or wait."""
        return self._watching(self._name_file)

    def following(self) -> AbstractContextManager[None]:
        """Surrounds a block on another worker."""
        return self._watching(lambda _: None)

    def ignoring(self) -> AbstractContextManager[None]:
        """Surrounds a part of a block whose files have a single writer."""
        return self._watching(None) if self._reports else nullcontext()

    @contextmanager
    def going_first(self) -> Iterator[None]:
        """Surrounds a block on the main process, which the others may be `repeating` afterwards."""
        with self._watching(lambda path: self._first_files.add([path])):
            yield
        self._first_folders.add(list(self._folders))  # The others may never touch these.

    @contextmanager
    def repeating(self) -> Iterator[None]:
        """Names the files of a main process that was `going_first`, if the block rewrites them."""
        versions = {path: _version_of(path) for path in self._first_files.read()}
        with self.following():
            yield
        for path, version in versions.items():
            if _version_of(path) not in (version, None):
                self._name_once(path)

    def without_leader(self) -> AbstractContextManager[None]:
        """Surrounds a block that each worker runs in its own time. Names what all have found."""
        return self._watching(self._count_witness)

    def _count_witness(self, path: str) -> None:
        if self._join(("witnesses", path)) >= self._workers:
            self._name_once(path)

    def _count_writer(self, path: str) -> None:
        """A file with a name of this worker's own has no other writer."""
        if self._join(("native writers", path, self._unshared.host_of(path), self.rounds)) > 1:
            self.known.add(path)
            problem = (
                f"several workers have written '{path}' through native code, in a guarded block "
                "that all workers run, so that file may be damaged. Write it in job.once()"
            )
            if not accepts_changes():
                process.worker().fail(Refusal(f"{problem}, or give --accept-changes"))
            self._warn(Accepted(problem))

    def _join(self, key: object) -> int:
        """Adds this worker to a group, and returns the group's size."""
        group = notes.path_of(key, per_session=True).with_suffix("")
        group.mkdir(parents=True, exist_ok=True)
        (group / self._name).touch()
        return len(os.listdir(group))

    @contextmanager
    def _watching(self, report: Callable[[str], None] | None) -> Iterator[None]:
        written = self._written = self._written or WrittenFiles()
        for folder in (os.getcwd(), *self._first_folders.read()[:_FOLDERS_MAX]):
            self._folders.setdefault(folder, False)
        self._watch_folders()
        if self._reports:
            self._report_written()
        written.take()
        self._reports.append(report)
        try:
            yield
            self._report_written()
        finally:
            self._reports.pop()
            if not self._reports:
                self._new_folders.clear()
                self._scanned.clear()

    def _watch_folders(self) -> None:
        assert self._written
        for folder, is_watched in list(self._folders.items()):
            if not is_watched:
                self._folders[folder] = True
                self._written.watch(folder)

    @muted()
    def _report_written(self) -> None:
        assert self._written
        files = (str(file) for each in list(self._new_folders) for file in files_in(each))
        unwatched = set(itertools.islice(files, _SCANNED_MAX)) - self._scanned
        self._scanned |= unwatched
        paths = dict.fromkeys(unwatched) | self._written.take()
        if not (report := self._reports[-1]):
            return
        for path in itertools.islice(filter(self._is_undiverted, sorted(paths)), _NOTED_MAX):
            with suppress(OSError):  # The script must not fail for want of a note.
                if paths[path]:
                    self._count_writer(path)
                elif paths[path] is None or report == self._count_witness or not landlock.version():
                    report(path)  # Otherwise only the main process's programs can write.

    def _is_undiverted(self, path: str) -> bool:
        if path in self.known or path.rpartition("-")[0] in databases.connected:
            return False
        # A library that writes under a temporary name and renames leaves a whole file.
        return os.path.isfile(path) and not os.path.islink(path) and path not in self._unshared

    @muted()
    def _name_once(self, path: str) -> None:
        """Names a file that other workers find too."""
        notes.agree(("undiverted", path), lambda: self._name_file(path), per_session=True)

    def _name_file(self, path: str) -> None:
        self.known.add(path)
        self._warnings += 1
        if self._warnings <= _WARNINGS_MAX:
            self._warn(
                NotChecked(
                    f"native code or another program has written '{path}' during a guarded "
                    "block that all workers run. If the block has caused that, every worker "
                    "has written the file, which may be damaged. Write it in job.once()"
                )
            )


@muted()
def _version_of(path: str) -> tuple[int, int] | None:
    with suppress(OSError):
        status = os.stat(path)
        return status.st_mtime_ns, status.st_size
    return None
