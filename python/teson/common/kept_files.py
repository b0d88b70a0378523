"""Keeps files recoverable while a script replaces or deletes them.

All state is on disk, so any process can put back what a dead one has kept. Large files are kept as
hard links, which cost no time. Nothing lies beside the originals, since scripts list those folders.
"""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import os
import shutil
from collections.abc import Iterator
from pathlib import Path

from teson.common.file_events import Change, FileEvent, muted

SMALL_BYTES_MAX = 1 << 20


def files_in(path: str | Path) -> Iterator[Path]:
    """The file itself, or all files and symbolic links below the folder."""
    if os.path.islink(path) or os.path.isfile(path):
        yield Path(path)
        return
    with contextlib.suppress(OSError):
        for name in os.listdir(path):
            yield from files_in(Path(path, name))


def endangered_by(event: FileEvent) -> list[Path]:
    """The files that would no longer be found under their names."""
    if event.change in (Change.MAKE_FOLDER, Change.AMEND, Change.UPDATE):
        return []
    return [*files_in(event.path), *files_in(event.source)]


class KeptFiles:
    """The first kept version of each file, which several processes may add to.

    `folder/files` holds them under their absolute paths. Those of another file system stay there,
    in a hidden folder to which a link `folder/files-*` leads.
    """

    def __init__(self, folder: str | Path) -> None:
        self.folder = Path(folder).absolute()
        self._hidden_name = f".teson-kept-{_short_name(self.folder)}"

    @muted()
    def keep(
        self,
        file: Path,
        *,
        is_truncated: bool = False,
        may_link: bool = True,
        may_hide: bool = True,
        may_copy: bool = True,
    ) -> None:
        """Call it before the change. Raises OSError if the file cannot be kept.

        `is_truncated`: the file will be written in place, which would change a hard link too.
        `may_link`: a large file is kept as a hard link.
        `may_hide`: that link may lie in a hidden folder, if ours is on another file system.
        `may_copy`: a large file is copied if it cannot be linked.
        """
        name = file.relative_to("/")
        status = file.lstat()
        copies = [store / name for store in self._stores() if os.path.lexists(store / name)]
        copy = copies[0] if copies else None
        is_small = status.st_size <= SMALL_BYTES_MAX
        if not copy and not is_small and may_link:
            copy = self._link(file, may_hide)
        if not copy:
            if not (is_small or may_copy):
                raise OSError(f"the file system of '{file}' has no hard links")
            self._copy(file, self.folder / "files" / name)
        elif is_truncated and copy.samefile(file) and os.access(file, os.W_OK):
            file.unlink()
            file.touch(status.st_mode)
            file.chmod(status.st_mode)

    @muted()
    def adopt(self, file: Path, other: KeptFiles) -> None:
        """Keeps the version of `file` that `other` holds. Raises OSError if that fails."""
        name = file.relative_to("/")
        own = self.folder / "files" / name
        for copy in (store / name for store in other._stores() if (store / name).exists()):
            own.parent.mkdir(parents=True, exist_ok=True)
            try:
                os.link(copy, own)
            except OSError:  # It lies on another file system.
                self._copy(copy, own)

    @muted()
    def note_created(self, path: str) -> None:
        """`restore` will take this new file or folder away."""
        self.folder.mkdir(parents=True, exist_ok=True)
        with contextlib.suppress(FileExistsError, FileNotFoundError):
            (self.folder / f"created-{_short_name(path)}").symlink_to(path)

    def place_for(self, path: str) -> str:
        """Returns where the caller itself may put a version of this file."""
        copy = self.folder / "files" / path.lstrip("/")
        copy.parent.mkdir(parents=True, exist_ok=True)
        return str(copy)

    @muted()
    def restore(self, aside: KeptFiles, *, is_reversible: bool = False) -> list[Path]:
        """Undoes the changes, and returns their paths. What is in the way goes to `aside`.

        `is_reversible`: restoring `aside` also takes away the files that had nothing in the way.
        """
        try:
            lock = (self.folder / "lock").open("w")
        except FileNotFoundError:
            return []
        changed: list[Path] = []
        with lock:
            with contextlib.suppress(OSError):  # Some file systems have no locks.
                fcntl.flock(lock, fcntl.LOCK_EX)
            notes = {note.readlink(): note for note in self.folder.glob("created-*")}
            shared = {each.parent for each in notes if each.is_dir()}
            for created in sorted(filter(os.path.lexists, notes), reverse=True):
                # Other jobs may have made their own folders beside ours.
                for part in created.iterdir() if created in shared else [created]:
                    if part == created or not part.is_dir():
                        aside._take(part)
                with contextlib.suppress(OSError):
                    created.rmdir()
                changed.insert(0, created)
            for note in notes.values():
                note.unlink()
            for store in self._stores():
                for copy in files_in(store):
                    original = "/" / copy.relative_to(store)
                    missing = [
                        at for at in (original, *original.parents) if not os.path.lexists(at)
                    ]
                    if is_reversible and missing:
                        aside.note_created(str(missing[-1]))
                    aside._take(original)
                    original.parent.mkdir(parents=True, exist_ok=True)
                    shutil.move(copy, original)
                    changed.append(original)
            self.discard()
        return changed

    @muted()
    def discard(self) -> None:
        for folder in self.folders():
            shutil.rmtree(folder, ignore_errors=True)

    def holds(self, path: str) -> bool:
        """Whether a version of this file or folder is kept."""
        return any(os.path.lexists(store / path.lstrip("/")) for store in self._stores())

    def folders(self) -> list[Path]:
        """All that hold these files."""
        # Another host may have removed our links already, but not what is on this one's disks.
        local = [disk / self._hidden_name for disk in self.folder.parent.glob(".disk-*")]
        return [*self._stores(), *local, self.folder]

    def _stores(self) -> list[Path]:
        with contextlib.suppress(FileNotFoundError):  # Another process may discard it.
            return [store.resolve() for store in self.folder.glob("files*")]
        return []

    def _take(self, path: Path) -> None:
        for file in files_in(path):
            self.keep(file)
            file.unlink()
        shutil.rmtree(path, ignore_errors=True)

    def _copy(self, file: Path, copy: Path) -> None:
        copy.parent.mkdir(parents=True, exist_ok=True)
        unfinished = self.folder / f"copying-{os.urandom(8).hex()}"
        try:
            shutil.copy2(file, unfinished, follow_symlinks=False)
            if not os.path.lexists(copy):  # Otherwise its keeper may have changed the file already.
                unfinished.rename(copy)
        finally:
            unfinished.unlink(missing_ok=True)

    def _link(self, file: Path, may_hide: bool) -> Path | None:
        """Tries our own folder, and then those of the file's file system, from the top."""
        own = self.folder / "files"
        own.mkdir(parents=True, exist_ok=True)
        hidden = self._hidden_name
        device = file.lstat().st_dev
        places = [each / hidden for each in reversed(file.parents) if each.stat().st_dev == device]
        for store in (own, *places) if may_hide else [own]:
            copy = store / file.relative_to("/")
            try:
                store.mkdir(mode=0o700, exist_ok=True)
                copy.parent.mkdir(parents=True, exist_ok=True)
                with contextlib.suppress(FileExistsError):
                    os.link(file, copy)
                    if store != own:
                        (self.folder / f"files-{_short_name(store)}").symlink_to(store)
                        disk = store.parent
                        self.folder.with_name(f".disk-{_short_name(disk)}").symlink_to(disk)
                return copy
            except OSError:
                if store != own and not any(files_in(store)):
                    shutil.rmtree(store, ignore_errors=True)
        return None


def _short_name(path: str | Path) -> str:
    return hashlib.sha256(os.fsencode(path)).hexdigest()[:16]
