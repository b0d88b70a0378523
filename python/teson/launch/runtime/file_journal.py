"""A *journal* is a folder with the version of each file from before that file's first change."""

from __future__ import annotations

import hashlib
import json
import os
import shutil
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from teson.common.file_events import Change, FileEvent
from teson.common.kept_files import SMALL_BYTES_MAX, KeptFiles

# By path: the size, or None if the path did not exist, and the place of a small file's copy.
Versions = dict[str, tuple[int | None, Path]]


def keep(journal: Path, event: FileEvent) -> list[str]:
    """Call this before the change. Returns the paths whose earlier versions the journal has."""
    kept = []
    for path in filter(None, (event.source, event.path)):
        if not _keep(journal, path, event):
            break  # A large file has no copy, so it must stay under its new name.
        kept.append(path)
    return kept


def _keep(journal: Path, path: str, event: FileEvent) -> bool:
    entry = journal / f"{name_of(path)}.json"
    if entry.exists():
        return True
    if _has_write_ahead_log(path):
        return False
    size = os.lstat(path).st_size if os.path.lexists(path) else None
    if size == 0 and event.change == Change.WRITE:
        return False  # files/one_writer may just have moved a large version out of the way.
    if size is not None and size <= SMALL_BYTES_MAX and not os.path.isdir(path):
        shutil.copy2(path, entry.with_suffix(""), follow_symlinks=False)
    elif size is not None and not event.appends:
        return False
    entry.write_text(json.dumps([path, size]))
    return True


def _has_write_ahead_log(path: str | Path) -> bool:
    """Such an SQLite database is valid only together with its log, so neither is taken back."""
    return os.path.exists(f"{path}-wal")


def earliest_versions(journals: Iterable[Path]) -> Versions:
    """The `journals` are in the order in which they were begun."""
    versions: Versions = {}
    for entry in (each for journal in journals for each in journal.glob("*.json")):
        with suppress(ValueError):  # Its writer has died before the change.
            path, size = json.loads(entry.read_bytes())
            versions.setdefault(path, (size, entry.with_suffix("")))
    created = {path for path, (size, _) in versions.items() if size is None}
    for path, (_, copy) in versions.items():
        if not created.isdisjoint(map(str, Path(path).parents)):  # Native code has made it.
            versions[path] = None, copy
    return versions


def take_back(path: Path, size: int | None, copy: Path, aside: KeptFiles) -> None:
    """`size` is None for a path that did not exist. A large file has only grown, and no `copy`."""
    if path.is_dir() and not path.is_symlink():
        if size is None:
            path.rmdir()
        return
    if _has_write_ahead_log(path):
        return
    # SQLite would apply the journal of an unfinished transaction to the earlier version.
    if (unfinished := Path(f"{path}-journal")).is_file():
        aside.keep(unfinished)
        unfinished.unlink()
    if size is not None and not os.path.lexists(copy):
        if path.is_file() and path.stat().st_size > size:
            aside.keep(path, may_link=False)
            os.truncate(path, size)
        return
    if os.path.lexists(path):
        aside.keep(path, is_truncated=size is not None)
        if size is None or path.is_symlink() or copy.is_symlink():
            path.unlink()
    if size is not None:  # The file is written in place, since the script may hold it open.
        path.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy2(copy, path, follow_symlinks=False)


def name_of(path: str) -> str:
    return hashlib.blake2b(os.fsencode(path), digest_size=12).hexdigest()
