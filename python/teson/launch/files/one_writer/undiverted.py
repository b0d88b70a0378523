"""Stops the run if several workers write a file through native code, in a block that all run.

No overlay can divert such a write, so every worker makes it. A worker finds these files among the
kernel's notices, as those that Python has not announced. If the kernel does not name the writer, it
may be another job, and the file gets only a warning.
"""

from __future__ import annotations

import enum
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


class _Block(enum.Enum):
    """Whose files may have several writers."""

    NONE = enum.auto()
    NATIVE_CODE = enum.auto()  # Only the main process's programs can write.
    PROGRAMS_TOO = enum.auto()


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
        self._blocks: list[_Block] = []  # The innermost is last.
        self.rounds = 0
        self._new_folders: set[str] = set()  # those that the running blocks have made
        self._scanned: set[str] = set()  # the files that were found in these folders
        self._warnings = 0

    def note(self, event: FileEvent) -> None:
        is_folder = event.change == Change.MAKE_FOLDER
        folder = event.path if is_folder else os.path.dirname(event.path)
        if folder not in self._folders and len(self._folders) < _FOLDERS_MAX and is_scripts_call():
            self._folders[folder] = False
            if self._blocks and os.path.exists(folder):
                self._watch_folders()
        self.known.add(event.path)
        if not self._blocks:
            return
        if is_folder and not os.path.exists(folder) and is_scripts_call():
            self._new_folders.add(folder)
        elif event.change == Change.REPLACE:
            moved = map(str, files_in(event.source))
            self.known.update(event.path + each.removeprefix(event.source) for each in moved)

    def watching(self, confines_programs: bool = True) -> AbstractContextManager[None]:
        """Surrounds a block that several workers run."""
        is_confined = confines_programs and landlock.version()
        return self._watching(_Block.NATIVE_CODE if is_confined else _Block.PROGRAMS_TOO)

    def ignoring(self) -> AbstractContextManager[None]:
        """Surrounds a part of a block whose files have a single writer."""
        return self._watching(_Block.NONE) if self._blocks else nullcontext()

    @muted()
    def share_folders(self) -> None:
        with suppress(OSError), self._list.open("ab") as file:
            file.write(
                b"".join(os.fsencode(x) + b"\0" for x in self._folders.keys() - self._listed)
            )
        self._listed.update(self._folders)

    def _count_witness(self, path: str) -> None:
        """A notice without a writer counts only if all workers have got it within their blocks."""
        if self._join(("witnesses", path, self.rounds)) == self._workers:
            self.known.add(path)
            self._warnings += 1
            if self._warnings <= _WARNINGS_MAX:
                text = (
                    f"native code or another program has written '{path}' during a guarded "
                    "block that all workers run. If the block has caused that, every worker "
                    "has written the file, which may be damaged. Write it in job.once()"
                )
                notes.agree(text, lambda: self._warn(NotChecked(text)), per_session=True)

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
    def _watching(self, block: _Block) -> Iterator[None]:
        written = self._written = self._written or WrittenFiles()
        with muted(), suppress(OSError):
            self._listed.update(map(os.fsdecode, self._list.read_bytes().split(b"\0")[:-1]))
        for folder in (os.getcwd(), *sorted(self._listed)[:_FOLDERS_MAX]):
            self._folders.setdefault(folder, False)
        self._watch_folders()
        if self._blocks:
            self._report_written()
        written.take()
        self._blocks.append(block)
        try:
            yield
            self._report_written()
        finally:
            self._blocks.pop()
            if not self._blocks:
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
        if self._blocks[-1] == _Block.NONE:
            return
        for path in itertools.islice(filter(self._is_undiverted, sorted(paths)), _NOTED_MAX):
            with suppress(OSError):  # The script must not fail for want of a note.
                if paths[path]:
                    self._count_writer(path)
                elif paths[path] is None or self._blocks[-1] == _Block.PROGRAMS_TOO:
                    self._count_witness(path)

    def _is_undiverted(self, path: str) -> bool:
        if path in self.known or path.rpartition("-")[0] in databases.connected:
            return False
        # A library that writes under a temporary name and renames leaves a whole file.
        return os.path.isfile(path) and not os.path.islink(path) and path not in self._unshared
