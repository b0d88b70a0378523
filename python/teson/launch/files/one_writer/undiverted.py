"""Names the files that native code or another program writes in a block that all workers run.

No overlay can divert such a write, so every worker makes it. A worker finds these files among the
kernel's notices (inotify), as those that Python has not announced. A notice does not name the
writer. So where workers may be at different lines, as before training, they compare their findings.
"""

from __future__ import annotations

import ctypes
import itertools
import os
import struct
import uuid
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from pathlib import Path

from teson.common.file_events import Change, FileEvent, muted
from teson.common.journal import databases
from teson.common.kept_files import files_in
from teson.common.own_code import is_scripts_call
from teson.launch.runtime import notes
from teson.notices import NotChecked, Notice

from ..unshared import UnsharedPaths

_IN_CLOSE_WRITE = 0x8
_EVENT = struct.Struct("iIII")  # struct inotify_event: the watch, mask, cookie and name's length
_READ_BYTES = 1 << 16
_FOLDERS_MAX = 256
_SCANNED_MAX = 4096  # files in a block's new folders
_NOTED_MAX = 16  # files of one block
_WARNINGS_MAX = 3  # There may be a new file in every step.


class _WrittenFiles:
    """Tells which files any process of this host has written in the watched folders."""

    def __init__(self) -> None:
        self._libc = ctypes.CDLL(None)
        # The descriptor is -1 at the user's limit, and nothing is found then.
        self._descriptor = self._libc.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC)
        self._folders: dict[int, str] = {}  # by the kernel's number for the watch

    def watch(self, folder: str) -> None:
        number = self._libc.inotify_add_watch(
            self._descriptor, os.fsencode(folder), _IN_CLOSE_WRITE
        )
        self._folders[number] = folder

    def take(self) -> list[str]:
        """Returns the files that were closed after writing since the last call."""
        paths = []
        with suppress(OSError):  # The read fails once no notice is left.
            while data := os.read(self._descriptor, _READ_BYTES):
                while data:
                    number, _, _, length = _EVENT.unpack_from(data)
                    end = _EVENT.size + length
                    if name := data[_EVENT.size : end].rstrip(b"\0"):
                        paths.append(os.path.join(self._folders[number], os.fsdecode(name)))
                    data = data[end:]
        return paths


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
        self._written: _WrittenFiles | None = None  # until the first block
        self._folders: dict[str, bool] = {}  # whether each folder is watched yet
        self._known: set[str] = set()  # the files that were announced or named
        # Each running block has a function that takes its files. The innermost block is last.
        self._reports: list[Callable[[str], None]] = []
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
        self._known.add(event.path)
        if not self._reports:
            return
        if is_folder and not os.path.exists(folder) and is_scripts_call():
            self._new_folders.add(folder)
        elif event.change == Change.REPLACE:
            # Only the main process's own finding counts once the file has another name.
            if self._reports[-1] == self._name_file:
                self._report_written()
            moved = map(str, files_in(event.source))
            self._known.update(event.path + each.removeprefix(event.source) for each in moved)

    def leading(self) -> AbstractContextManager[None]:
        """Surrounds a block on the main process, while the others run it too or wait."""
        return self._watching(self._name_file)

    def ignoring(self) -> AbstractContextManager[None]:
        """Surrounds a part of a block whose files have a single writer."""
        return self._watching(lambda _: None) if self._reports else nullcontext()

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
        yield
        for path, version in versions.items():
            if _version_of(path) not in (version, None):
                self._name_once(path)

    def without_leader(self) -> AbstractContextManager[None]:
        """Surrounds a block that each worker runs in its own time. Names what all have found."""
        return self._watching(self._count_witness)

    def _count_witness(self, path: str) -> None:
        witnesses = notes.path_of(("witnesses", path), per_session=True).with_suffix("")
        witnesses.mkdir(parents=True, exist_ok=True)
        (witnesses / self._name).touch()
        if len(os.listdir(witnesses)) >= self._workers:
            self._name_once(path)

    @contextmanager
    def _watching(self, report: Callable[[str], None]) -> Iterator[None]:
        written = self._written = self._written or _WrittenFiles()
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
        paths = dict.fromkeys(self._written.take() + sorted(unwatched))
        for path in itertools.islice(filter(self._is_undiverted, paths), _NOTED_MAX):
            with suppress(OSError):  # The script must not fail for want of a note.
                self._reports[-1](path)

    def _is_undiverted(self, path: str) -> bool:
        if path in self._known or path.rpartition("-")[0] in databases.connected:
            return False
        # A library that writes under a temporary name and renames leaves a whole file.
        return os.path.isfile(path) and not os.path.islink(path) and path not in self._unshared

    @muted()
    def _name_once(self, path: str) -> None:
        """Names a file that other workers find too."""
        notes.agree(("undiverted", path), lambda: self._name_file(path), per_session=True)

    def _name_file(self, path: str) -> None:
        self._known.add(path)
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
