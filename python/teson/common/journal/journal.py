"""A *journal* is a folder with the version of each file from before that file's first change.

All its state is on disk, so any process can add to it, or take back what a dead one has done. A
file that only grows needs just its size, and a large file that is replaced needs just a hard link.
"""

from __future__ import annotations

import enum
import fcntl
import filecmp
import hashlib
import json
import os
import shutil
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from teson.common.file_events import Change, FileEvent, is_open, muted
from teson.common.kept_files import SMALL_BYTES_MAX, KeptFiles, files_in

from .databases import SIDE_FILES, connected, copy_database, is_database

_ROOM = 4  # the free space that a journal's files need, in multiples of their size
_IN_PLACE = Change.WRITE, Change.AMEND, Change.UPDATE
_copies: dict[str, tuple[object, str]] = {}  # by path: the file's state, and its latest copy


class Kind(enum.StrEnum):
    MISSING = enum.auto()
    FOLDER = enum.auto()
    GROWN = enum.auto()  # The file still begins with the earlier bytes.
    KEPT = enum.auto()
    LOST = enum.auto()  # The disk had no room.


class Version(NamedTuple):
    kind: Kind
    size: int = 0
    inode: int = 0  # of the file, unless it was copied
    modified_ns: int = 0  # of that file
    copy: str = ""  # where it is kept


Versions = dict[str, Version]  # by absolute path


class Journal:
    """The journals of a run have one parent folder, since they may share hard links."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder.absolute()
        self.versions: Versions = {}  # as of the last `refresh`
        self._offset = 0  # in the list
        self._bytes = 0  # that this process has kept

    def copy_of(self, path: str) -> str:
        return f"{self.folder}/files{path}"

    def refresh(self) -> bool:
        """Reads what any process has listed since the last call. Returns whether there was any."""
        before = self._offset
        with suppress(OSError), open(self.folder / "list", "rb") as file:
            file.seek(self._offset)
            for line in filter(lambda each: each.endswith(b"\n"), file):
                self._offset += len(line)
                with suppress(ValueError):  # A full disk has torn the line.
                    path, kind, *numbers = json.loads(line)
                    version = Version(Kind(kind), *numbers)._replace(copy=self.copy_of(path))
                    _add(self.versions, path, version)
        return self._offset != before

    @muted()
    def keep(self, event: FileEvent) -> None:
        """Call this before a change, and then `release_links`. It never fails the script."""
        is_idle = event.change == Change.MAKE_FOLDER and os.path.lexists(event.path)
        if is_idle or not (event.source or self._lacks(event.path, event.appends)):
            return
        with suppress(OSError), locked(self.folder.parent):
            self.folder.mkdir(exist_ok=True)
            self.refresh()
            for path in _changed_by(event):
                if self._lacks(path, event.appends):
                    self._list(path, self._keep(path, event))

    def _lacks(self, path: str, only_grows: bool) -> bool:
        version = self.versions.get(path)
        return not version or (version.kind == Kind.GROWN and not only_grows)

    def _keep(self, path: str, event: FileEvent) -> Version:
        if not os.path.lexists(path):
            return Version(Kind.MISSING)
        copy = self.copy_of(path)
        if _is_folder(path):
            os.makedirs(copy, exist_ok=True)
            return Version(Kind.FOLDER)
        status = os.lstat(path)
        if event.appends:
            return Version(Kind.GROWN, status.st_size)
        uncopied = Version(Kind.LOST, status.st_size, status.st_ino, status.st_mtime_ns)
        is_large = status.st_size > SMALL_BYTES_MAX
        is_updated = event.change in (Change.AMEND, Change.UPDATE)
        with suppress(OSError):
            needed = self._bytes + status.st_size
            if needed > SMALL_BYTES_MAX and shutil.disk_usage(self.folder).free < _ROOM * needed:
                return uncopied
            self._bytes = needed
            os.makedirs(os.path.dirname(copy), exist_ok=True)
            Path(copy).unlink(missing_ok=True)  # Its keeper has died.
            if path in connected:
                copy_database(path, copy)
                return Version(Kind.KEPT, os.path.getsize(copy))
            if (is_large or event.change == Change.REMOVE) and not is_updated and _link(path, copy):
                return uncopied._replace(kind=Kind.KEPT)
            if not is_large or event.change != Change.UNKNOWN:  # Most programs only read.
                _copy_once(path, copy, status)
                return Version(Kind.KEPT, status.st_size)
        with suppress(OSError):
            os.remove(copy)
        return uncopied

    def _list(self, path: str, version: Version) -> None:
        with open(self.folder / "list", "a") as file:
            file.write("\n" + json.dumps([path, *version[:-1]]) + "\n")
        self.refresh()

    @muted()
    def absorb(self, later: Journal) -> None:
        """Lets this journal cover the time of the next one too, which is deleted."""
        with locked(self.folder.parent):
            self.refresh()
            for path, version in earliest([later]).items():
                if self._lacks(path, version.kind == Kind.GROWN):
                    with suppress(OSError):
                        if version.kind == Kind.KEPT:
                            os.makedirs(os.path.dirname(self.copy_of(path)), exist_ok=True)
                            os.replace(version.copy, self.copy_of(path))
                    self._list(path, version)
            later.discard()

    @muted()
    def discard(self) -> None:
        with suppress(OSError):  # The list goes first, so that no part of a journal counts.
            (self.folder / "list").unlink()
        shutil.rmtree(self.folder, ignore_errors=True)


def _add(versions: Versions, path: str, later: Version) -> None:
    """A file that had only grown may be replaced later, and is then kept with its added bytes."""
    first = versions.setdefault(path, later)
    if first.kind == Kind.GROWN and later.kind in (Kind.KEPT, Kind.LOST):
        versions[path] = later._replace(size=first.size)


def earliest(journals: Iterable[Journal]) -> Versions:
    """Returns the versions at the start of the first journal. The others follow it in time."""
    versions: Versions = {}
    for journal in journals:
        journal.refresh()
        for path, version in (*_stored_entries(journal.folder), *journal.versions.items()):
            _add(versions, path, version)
    created = {path for path, version in versions.items() if version.kind == Kind.MISSING}
    for path in versions:
        if not created.isdisjoint(map(str, Path(path).parents)):  # Native code has made it.
            versions[path] = Version(Kind.MISSING)
    return versions


def _stored_entries(folder: Path) -> Iterator[tuple[str, Version]]:
    """An earlier release wrote a file for each entry, with the copy beside it."""
    for entry in folder.glob("*.json"):
        with suppress(ValueError):
            path, size = json.loads(entry.read_bytes())
            copy = str(entry.with_suffix(""))
            kind = Kind.KEPT if os.path.lexists(copy) else Kind.GROWN
            yield path, Version(Kind.MISSING) if size is None else Version(kind, size, copy=copy)


def is_lost(path: str, version: Version) -> bool:
    """Whether the file has changed, and the journal cannot restore it."""
    if version.kind == Kind.LOST:
        return not os.path.lexists(path) or os.lstat(path).st_mtime_ns != version.modified_ns
    if version.kind != Kind.KEPT or not os.path.lexists(version.copy):
        return version.kind == Kind.KEPT
    # Code that raises no event may have written through the hard link.
    status = os.lstat(version.copy)
    return status.st_ino == version.inode and status.st_mtime_ns != version.modified_ns


@muted()
def take_back(versions: Versions, aside: KeptFiles) -> list[str]:
    """Restores all versions but the lost ones, and returns the paths that have changed.

    What is in the way goes to `aside`. The journals stay whole, so a death in here is harmless."""
    created = [path for path, version in versions.items() if version.kind == Kind.MISSING]
    shared = {os.path.dirname(path) for path in created if _is_folder(path)}
    changed = []
    for path in sorted(filter(os.path.lexists, created), reverse=True):
        # Other jobs may have made their own folders beside ours.
        for part in Path(path).iterdir() if path in shared else [Path(path)]:
            if path not in shared or not part.is_dir():
                _remove(str(part), aside)
        with suppress(OSError):
            os.rmdir(path)
        changed.append(path)
    for path, version in sorted(versions.items()):
        if (
            version.kind != Kind.LOST
            and not is_lost(path, version)
            and _restore(path, version, aside)
        ):
            changed.append(path)
    return sorted(changed)


def _restore(path: str, version: Version, aside: KeptFiles) -> bool:
    if version.kind == Kind.FOLDER and not _is_folder(path):
        _remove(path, aside)
        os.makedirs(path)
        return True
    is_replaced = version.kind == Kind.KEPT and not _is_same(version.copy, path)
    if is_replaced:
        write_over(path, version, aside)
    has_size = version.kind in (Kind.GROWN, Kind.KEPT) and not os.path.islink(path)
    if has_size and os.path.isfile(path) and os.path.getsize(path) > version.size:
        if is_replaced and is_database(path):
            return True
        _set_aside(path, aside, may_link=False)
        os.truncate(path, version.size)
        return True
    return is_replaced


def write_over(path: str, version: Version, aside: KeptFiles) -> None:
    """Gives `path` a kept version. A file that the script may hold open is written in place."""
    is_plain = os.path.isfile(path) and not (os.path.islink(path) or os.path.islink(version.copy))
    if is_plain and is_database(path) and is_database(version.copy):
        with suppress(OSError):
            copy_database(path, aside.place_for(path))
        copy_database(version.copy, path)
        return
    is_small = version.size <= SMALL_BYTES_MAX
    if is_plain and (is_open(path) or (is_small and os.stat(path).st_nlink == 1)):
        _set_aside(path, aside, may_link=False)
        _remove_side_files(path)
    else:
        _remove(path, aside)
        os.makedirs(os.path.dirname(path), exist_ok=True)
        if (
            not is_small
            and os.lstat(version.copy).st_size == version.size
            and _link(version.copy, path)
        ):
            return
    shutil.copy2(version.copy, path, follow_symlinks=False)


def _is_same(copy: str, path: str) -> bool:
    if os.path.islink(copy) or os.path.islink(path):
        return os.path.islink(copy) == os.path.islink(path) and os.readlink(copy) == os.readlink(
            path
        )
    if not os.path.isfile(path) or is_database(path):  # Its log may hold later rows.
        return False
    filecmp.clear_cache()
    return os.path.samefile(copy, path) or filecmp.cmp(copy, path, shallow=False)


def _remove(path: str, aside: KeptFiles) -> None:
    for file in files_in(path):
        _set_aside(str(file), aside, may_link=True)
        file.unlink()
    shutil.rmtree(path, ignore_errors=True)
    _remove_side_files(path)


def _remove_side_files(path: str) -> None:
    """SQLite would apply them to another version of the database."""
    for suffix in SIDE_FILES:
        with suppress(OSError):
            os.remove(path + suffix)


def _set_aside(path: str, aside: KeptFiles, may_link: bool) -> None:
    with suppress(OSError):  # On a full disk, the right file matters more than the undone one.
        aside.keep(Path(path), may_link=may_link, may_hide=False)


@muted()
def release_links(root: Path, event: FileEvent) -> None:
    """Keeps a write in place from reaching the hard links of the journals in `root`."""
    path = event.path
    with suppress(OSError):
        if event.change not in _IN_PLACE or _is_folder(path) or os.stat(path).st_nlink == 1:
            return
        with locked(root):
            status = os.stat(path)
            links = list(_links_to(status, root))
            is_only_name = status.st_nlink == len(links) + 1 and status.st_uid == os.geteuid()
            is_replaceable = is_only_name and os.access(os.path.dirname(path), os.W_OK)
            if links and event.change == Change.WRITE and is_replaceable and not is_open(path):
                os.remove(path)
                Path(path).touch(status.st_mode)
                os.chmod(path, status.st_mode)
                os.chown(path, -1, status.st_gid)
            elif links:
                _replace_by_copies(links, root / "copying")


def _links_to(status: os.stat_result, root: Path) -> Iterator[str]:
    for journal in map(Journal, root.glob("*/")):
        journal.refresh()
        for version in journal.versions.values():
            with suppress(OSError):
                is_shared = version.inode or version.size > SMALL_BYTES_MAX
                if is_shared and os.path.samestat(os.lstat(version.copy), status):
                    yield version.copy


def _replace_by_copies(links: list[str], unfinished: Path) -> None:
    try:
        shutil.copy2(links[0], unfinished)
        for link in links:
            os.link(unfinished, f"{link}.teson-partial")
            os.replace(f"{link}.teson-partial", link)
    finally:
        unfinished.unlink(missing_ok=True)


def _changed_by(event: FileEvent) -> Iterator[str]:
    """A folder that is renamed changes each path in it, under both names."""
    yield event.path
    if event.source:
        yield event.source
    for folder, folders, files in os.walk(event.source) if _is_folder(event.source) else ():
        for path in (os.path.join(folder, name) for name in folders + files):
            yield path
            yield event.path + path.removeprefix(event.source)


def _is_folder(path: str) -> bool:
    return os.path.isdir(path) and not os.path.islink(path)


def _copy_once(path: str, copy: str, status: os.stat_result) -> None:
    """Journals share their copy of a large file, such as a data set that is mapped as writable."""
    key = status.st_ino, status.st_ctime_ns, status.st_size
    earlier_key, earlier = _copies.get(path, (None, ""))
    if not (key == earlier_key and _link(earlier, copy)):
        shutil.copy2(path, copy, follow_symlinks=False)
    if status.st_size > SMALL_BYTES_MAX:
        _copies[path] = key, copy


def _link(source: str, target: str) -> bool:
    with suppress(OSError):  # They may lie on different file systems.
        os.link(source, target, follow_symlinks=False)
        return True
    return False


@contextmanager
def locked(root: Path) -> Iterator[None]:
    """Excludes the other threads and processes that use the journals in `root`."""
    root.mkdir(exist_ok=True)
    with open(root / "lock", "ab") as file:
        with suppress(OSError):  # Some file systems have no locks.
            fcntl.flock(file, fcntl.LOCK_EX)
        try:
            yield
        finally:
            with suppress(OSError):  # A fork would otherwise keep the lock.
                fcntl.flock(file, fcntl.LOCK_UN)


def name_of(path: str) -> str:
    return hashlib.blake2b(os.fsencode(path), digest_size=12).hexdigest()
