"""A follower's private changes to the file system, like the upper layer of a union mount."""

from __future__ import annotations

import functools
import os
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from teson.common.journal.databases import connected, copy_database
from teson.common.journal.journal import Journal, Kind, Version, take_back
from teson.common.kept_files import KeptFiles, files_in

# A copy that was too large to keep has these contents instead, which survive renames and copies.
OMITTED = b"teson: this file was too large for a private copy\n"


def lineage(path: str) -> Iterator[str]:
    """Yields an absolute path and the folders that contain it, except the root."""
    while path != "/":
        yield path
        path = os.path.dirname(path)


def is_omitted(file: str) -> bool:
    has_size = os.path.isfile(file) and os.path.getsize(file) == len(OMITTED)
    return has_size and Path(file).read_bytes() == OMITTED


class Overlay:
    """Holds written files in a temporary folder, and remembers what was removed or renamed.

    The main process makes the same changes to the real files, earlier, later or meanwhile. The
    lower layer is therefore made of the `earlier` versions, where there are any. Since they miss
    what native code does, no change fails because its result is there, or its source has gone.

    All paths come from `resolve`. The caller must keep this class's own calls from being
    diverted."""

    def __init__(self, earlier: Journal) -> None:
        self.earlier = earlier
        self.is_empty = True
        self._removed: set[str] = set()  # These paths hide real files, and real folders' contents.
        self._sources: dict[str, str] = {}  # the real paths that were renamed, by their new path
        # A log may be long, so it is not copied. These files have what was appended, by real path.
        self._tails: dict[str, str] = {}

    @property
    def is_transparent(self) -> bool:
        """Whether all real files show through."""
        return self.is_empty and not self.earlier.versions

    @functools.cached_property
    def _folder(self) -> str:
        self.is_empty = False
        return os.path.realpath(tempfile.mkdtemp(prefix="teson-"))

    def _copy_of(self, path: str) -> str:
        return f"{self._folder}/files{path}"

    def original_of(self, path: str) -> str:
        """Returns the path for which a private file stands, or else `path`."""
        return path if self.is_empty else path.removeprefix(self._copy_of(""))

    def resolve(self, path: str, follows_link: bool) -> str:
        """Returns an absolute `path` without real or private symbolic links among its folders."""
        folder, name = os.path.split(path.rstrip("/"))
        if not name:
            return "/"
        folder = self.resolve(folder, follows_link=True)
        path = os.path.normpath(os.path.join(folder, name))
        if follows_link and os.path.islink(link := self.locate(path)):
            return self.resolve(os.path.join(folder, os.readlink(link)), follows_link=True)
        return path

    def locate(self, path: str) -> str:
        """Returns where the follower's version of `path` is, or would be if it existed."""
        if self.is_transparent:
            return path
        copy = self._copy_of(path)
        if os.path.isfile(copy) or os.path.islink(copy):
            return copy
        real = self._real(path)
        if real is None or (os.path.isdir(copy) and not os.path.isdir(real)):
            return copy
        return real

    def _real(self, path: str) -> str | None:
        """Returns the real path that shows through at `path`, or None if that was removed."""
        for each in lineage(path):
            if each in self._removed:
                return None
            if each in self._sources:
                before = self._sources[each] + path.removeprefix(each)
                return (
                    self._earlier(before) if os.path.lexists(before) else self._moved(before, path)
                )
        return self._earlier(path)

    def _moved(self, source: str, target: str) -> str:
        """Returns where a file is that the main process has renamed too."""
        copy = self.earlier.copy_of(source)
        return copy if os.path.lexists(copy) else target

    def _earlier(self, path: str) -> str | None:
        """Returns where the version from before the main process's changes is, if there was one."""
        versions = self.earlier.versions
        if not versions:
            return path
        if any(each in versions and versions[each].kind == Kind.MISSING for each in lineage(path)):
            return None
        copy = self.earlier.copy_of(path)
        is_kept = (path in versions and versions[path].kind == Kind.KEPT) or not os.path.lexists(
            path
        )
        return copy if is_kept and os.path.lexists(copy) else path

    def has_changed(self, folder: str) -> bool:
        """Whether the folder's entries may differ from the real ones."""
        if self.is_transparent:
            return False
        if any(os.path.dirname(each) == folder for each in self.earlier.versions):
            return True
        if os.path.isdir(self.earlier.copy_of(folder)):
            return True
        return self.locate(folder) != folder or os.path.isdir(self._copy_of(folder))

    def names_in(self, folder: str) -> list[str]:
        names = set(os.listdir(self.locate(folder)))
        for layer in (self._copy_of(folder), self.earlier.copy_of(folder)):
            with suppress(FileNotFoundError):
                names.update(os.listdir(layer))
        names.update(os.path.basename(p) for p in self._sources if os.path.dirname(p) == folder)
        return [name for name in names if os.path.lexists(self.locate(os.path.join(folder, name)))]

    def place_for(self, path: str) -> str:
        """Returns where to create the private version of `path`."""
        copy = self._copy_of(path)
        os.makedirs(os.path.dirname(copy), exist_ok=True)
        self._tails.pop(path, None)
        return copy

    def is_private(self, path: str) -> bool:
        return not self.is_empty and self.locate(path) == self._copy_of(path)

    def file_to_read(self, path: str) -> str:
        """Returns a file with the follower's appends, and without those of the main process."""
        found = self.locate(path)
        size = self._size_before(path, found)
        if path not in self._tails and size is None:
            return found
        joined = os.path.join(self._folder, os.urandom(8).hex())
        with open(joined, "wb") as file:
            with suppress(FileNotFoundError), open(found, "rb") as base:
                shutil.copyfileobj(base, file)
            file.seek(file.truncate(size))
            if path in self._tails:
                file.write(Path(self._tails[path]).read_bytes())
        return joined

    def _size_before(self, path: str, found: str) -> int | None:
        """Returns the size to which the file that was `found` for `path` must be cut back."""
        version = self.earlier.versions.get(path)
        if not version or found not in (path, version.copy):
            return None
        is_longer = version.kind == Kind.KEPT and os.lstat(found).st_size > version.size
        return version.size if version.kind == Kind.GROWN or is_longer else None

    def file_to_append_to(self, path: str) -> str:
        if self.is_private(path) or not os.path.isfile(self.locate(path)):
            return self.place_for(path)
        return self._tails.setdefault(path, os.path.join(self._folder, os.urandom(8).hex()))

    def file_to_update(self, path: str) -> str:
        """Returns a private file with the present contents, if there are any."""
        source = self.file_to_read(path)
        copy = self.place_for(path)
        if source != copy:
            with suppress(FileNotFoundError):
                shutil.copyfile(source, copy)
        return copy

    def remove(self, path: str) -> None:
        """Removes a file, or a folder with its contents."""
        copy = self.place_for(path)
        if os.path.isdir(copy) and not os.path.islink(copy):
            shutil.rmtree(copy)
        elif os.path.lexists(copy):
            os.remove(copy)
        self._removed.add(path)

    def rename(self, source: str, target: str) -> None:
        if source == target:
            return
        if self.is_private(source):
            self.remove(target)
        else:
            self.show(self.locate(source), target)
        if os.path.lexists(self._copy_of(source)):  # A real folder may have private files.
            os.rename(self._copy_of(source), self.place_for(target))
        self.remove(source)

    def show(self, real: str, path: str) -> None:
        """Lets `path` stand for a real file or folder, until the main process has made `path`."""
        self.remove(path)
        self._removed.remove(path)
        self._sources[path] = real

    def land(self, aside: KeptFiles) -> tuple[list[str], list[str]]:
        """Makes the changes real, each file atomically.

        Returns the paths that have landed, and those that were too large for a private copy."""
        landed: list[str] = []
        omitted: list[str] = []
        if self.is_empty:
            return landed, omitted
        self._land_names(aside)
        root = self._copy_of("")
        for copy in files_in(root):
            real = "/" / copy.relative_to(root)
            if is_omitted(str(copy)):
                omitted.append(str(real))
                continue
            real.parent.mkdir(parents=True, exist_ok=True)
            landed.append(str(real))
            if str(real) in connected:
                copy_database(str(copy), str(real))
                continue
            unfinished = real.with_name(f".{real.name}.teson-partial")
            try:
                shutil.copy(copy, unfinished, follow_symlinks=False)
                unfinished.replace(real)
            finally:
                unfinished.unlink(missing_ok=True)
        for path, tail in self._tails.items():
            with open(path, "ab") as file:
                # The main process may have appended all, a part or nothing.
                version = self.earlier.versions.get(path)
                if version and version.kind in (Kind.GROWN, Kind.MISSING):
                    file.truncate(version.size)
                file.write(Path(tail).read_bytes())
        return landed, omitted

    def _land_names(self, aside: KeptFiles) -> None:
        """Repeats the renames and removals of the paths that the main process has not reached."""
        for target, source in self._sources.items():
            is_renamed = source in self._removed or source in self._sources
            if is_renamed and source not in self.earlier.versions and os.path.lexists(source):
                os.replace(source, target)
        removed = self._removed - self.earlier.versions.keys()
        gone = (path for path in removed if not os.path.isfile(self._copy_of(path)))
        take_back(dict.fromkeys(gone, Version(Kind.MISSING)), aside)

    def private_folders(self) -> list[str]:
        """Returns the folders that only the follower has."""
        if self.is_empty:
            return []
        root = self._copy_of("")
        folders = (folder.removeprefix(root) for folder, _, _ in os.walk(root))
        return [folder for folder in folders if folder and not os.path.isdir(folder)]

    def discard(self) -> None:
        """Deletes the private files. The overlay must not be used afterwards."""
        if not self.is_empty:
            shutil.rmtree(self._folder, ignore_errors=True)
