"""Lets a restarted worker read back what it writes to a spared file (see repeats.py).

If the run has rewritten such a file, the real file may hold a later stage's data, so the restart
works on a private copy. A file that was written only once gets no copy, which a restart might fill
from untrained weights. For the same reason, a copy replaces the real file only if the checkpoint
shows that the file had the copy's contents at the saved step.
"""

from __future__ import annotations

import io
import os
import shutil
import tempfile
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from teson.common.file_events import muted
from teson.launch import FilePath

PathRule = Callable[[str], bool]  # selects files by their path
_SAMPLES = 16
_SAMPLE_BYTES = 16 << 10
_copies: dict[str, str] = {}  # the copies' paths, by the real file's path
_nameless: dict[int, tuple[str, str]] = {}  # by descriptor, the kernel's name and the real file
_rules: dict[PathRule, str | None] = {}  # each rule, with the folder for its copies


@contextmanager
def keeping(is_rewritten: PathRule, folder: str | None = None) -> Iterator[None]:
    """Allows copies of the files that `is_rewritten` selects, and deletes the copies at the end."""
    _rules[is_rewritten] = folder
    try:
        yield
    finally:
        del _rules[is_rewritten]
        with muted():
            for path in [each for each in _copies if not any(rule(each) for rule in _rules)]:
                shutil.rmtree(os.path.dirname(_copies.pop(path)), ignore_errors=True)


def find(file: object) -> str | None:
    """Returns the path of this file's copy, if it has one."""
    if not isinstance(file, (str, os.PathLike)) or not _copies:
        return None
    copy = _copies.get(os.path.realpath(file))
    # A loader's forked worker outlives the copies.
    return copy if copy and os.path.exists(copy) else None


def is_kept_for_good(path: str) -> bool:
    """Whether a check or a replay spares this file, and so for as long as the process lives."""
    return any(folder and rule(path) for rule, folder in _rules.items())


def checksum(path: str) -> int | None:
    """Returns a checksum of a file's size and of evenly spaced blocks, or None if unreadable."""
    with suppress(OSError):
        if os.path.isfile(path):
            with io.FileIO(path) as file:  # `open` would read the copy.
                found = size = os.path.getsize(path)
                for number in range(_SAMPLES + 1):
                    file.seek(max(size - _SAMPLE_BYTES, 0) * number // _SAMPLES)
                    found = zlib.crc32(file.read(_SAMPLE_BYTES), found)
            return found
    return None


@muted()
def publish(saved: dict[str, int | None]) -> None:
    """Overwrites each real file with its copy, if only the copy has the `saved` checksum."""
    for path, copy in _copies.items():
        if is_kept_for_good(path):
            continue
        if saved.get(path) and checksum(path) != saved[path] == checksum(copy):
            # Other workers may be writing the same bytes, or have the file mapped.
            with open(copy, "rb") as source, io.BufferedWriter(io.FileIO(path, "r+")) as target:
                shutil.copyfileobj(source, target)
                target.truncate()


@muted()
def make(file: FilePath) -> str | None:
    """Returns where to write a new version of this spared file, or None if it needs no copy."""
    path = os.path.realpath(os.fsdecode(file))
    for rule, folder in _rules.items():
        if path not in _copies and rule(path):
            own = tempfile.mkdtemp(prefix="teson-", dir=folder)
            _copies[path] = os.path.join(own, os.path.basename(path))
    return _copies.get(path)


@muted()
def make_full(file: FilePath) -> str:
    """Returns a copy with the file's present contents. A rule must select the file."""
    copy = make(file)
    assert copy
    if os.path.isfile(file) and not os.path.exists(copy):
        shutil.copyfile(file, copy)
    return copy


@muted()
def open_descriptor(file: FilePath, flags: int) -> int:
    """Opens the copy, or else a nameless file, since /dev/null cannot be synced or mapped."""
    is_new = flags & os.O_TRUNC or (flags & os.O_CREAT and not os.path.exists(file))
    copy = make(file) if is_new else find(file)
    if copy:
        return os.open(copy, flags, 0o600)
    with tempfile.TemporaryFile() as nameless:
        descriptor = os.dup(nameless.fileno())
        _nameless[descriptor] = os.readlink(f"/proc/self/fd/{descriptor}"), os.path.realpath(file)
        return descriptor


def original_of(path: str) -> str:
    """Returns the real file for which a copy or a nameless file stands, or else `path`."""
    originals = {copy: real for real, copy in _copies.items()} | dict(_nameless.values())
    return originals.get(path, path)
