"""Keeps code that a worker runs again from changing the files of the code's first run.

Such code is a guarded block that the other workers repeat before the training, and all code that a
restarted worker runs on its way to the saved step. The files that this code must not change are
*spared*: writes are diverted, and removals and renames are skipped. Undoing the changes later would
not be enough, since other workers are using the files meanwhile. New files are written, since they
set the worker up. For later guarded blocks, see one_writer/.
"""

from __future__ import annotations

import os
import shutil
import weakref
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from typing import IO, Any

from teson.common.file_events import muted
from teson.launch import FilePath
from teson.launch.compat import Original

from . import mappings, open_logs, private_copies
from .interception import intercepting, paths_in
from .private_copies import PathRule

# This dict has the path of each open file that may outlive the block that opened the file.
_shared: weakref.WeakKeyDictionary[IO[Any], str] = weakref.WeakKeyDictionary()
_rules: list[PathRule] = []


def is_spared(file: object) -> bool:
    """Whether the running code must leave this file or folder as it is."""
    if not isinstance(file, (str, os.PathLike)):
        return False
    return any(rule(os.path.realpath(file)) for rule in _rules)


@contextmanager
def sparing(rule: PathRule, is_guarded: bool) -> Iterator[None]:
    """Spares the paths for which `rule` is true, for the length of a block.

    A spared file that the block leaves open appends to the real file afterwards. If the block
    `is_guarded`, all files that it opens for writing do so, since any worker may become the main
    process."""

    def open_file(
        original: Original,
        file: FilePath | int,
        mode: str = "r",
        *others: object,
        **keywords: object,
    ) -> object:
        if isinstance(file, int) or keywords.get("opener"):
            return original(file, mode, *others, **keywords)
        if not set(mode) & set("wax"):
            # A file that is opened for an update stays spared.
            with muted() if "+" in mode and is_spared(file) else nullcontext():
                return original(private_copies.find(file) or file, mode, *others, **keywords)

        is_diverted = is_spared(file)
        if is_diverted:
            mode = mode.replace("x", "w")
            keywords["opener"] = private_copies.open_descriptor
        with muted() if is_diverted else nullcontext():
            stream = original(file, mode, *others, **keywords)
        if is_diverted or is_guarded:
            # In a replay, the stream's name is a copy in the scratch folder, and not `file`.
            share(stream, os.path.abspath(stream.name))
        if is_diverted and "w" in mode and not is_guarded:
            open_logs.reopened.add(stream)
        return stream

    def change(original: Original, *arguments: Any, **keywords: object) -> None:
        is_link = original.__name__ in ("link", "symlink")  # A link leaves its source alone.
        affected = arguments[1:] if is_link else arguments
        if not any(map(is_spared, paths_in(affected, keywords))):
            # The main process may have removed the file.
            with suppress(FileNotFoundError) if is_guarded else nullcontext():
                original(*arguments, **keywords)
        elif original.__name__ in ("rename", "replace"):
            with suppress(OSError):
                _copy_privately(*paths_in(arguments, keywords)[:2])
                os.remove(arguments[0])  # The temporary source goes, unless it is spared too.

    with ExitStack() as stack:
        redirect_shared(rule)
        # Callbacks run in reverse, so the next two callbacks see only the enclosing blocks' rules.
        stack.callback(redirect_shared, is_spared)
        stack.callback(mappings.attach, is_spared)
        _rules.append(rule)
        stack.callback(_rules.remove, rule)
        stack.enter_context(intercepting(open_file, change, mkdir=change))
        yield


def _copy_privately(source: FilePath, target: FilePath) -> None:
    """Stands in for a rename onto a spared file, if that file needs a private copy."""
    if os.path.isfile(source) and is_spared(target) and private_copies.make(target):
        shutil.copyfile(source, target)  # The target's `open` is diverted to the copy.


def share(stream: IO[Any], path: str) -> None:
    """Lets a stream that outlives its block append to the real file at `path`."""
    _shared[stream] = path


def flush_shared() -> None:
    for stream in _shared:
        if not stream.closed:
            stream.flush()


def create_shared() -> None:
    """Creates the real files that only this worker has open, as one with the time in its name."""
    for stream, name in _shared.items():
        if not stream.closed and os.fstat(stream.fileno()).st_nlink == 0:
            os.makedirs(os.path.dirname(name), exist_ok=True)
            os.close(os.open(name, os.O_WRONLY | os.O_CREAT, 0o666))
    redirect_shared(is_spared)


def redirect_shared(rule: PathRule) -> None:
    """Diverts the open files that `rule` selects, and points all other open files at real files."""
    for stream, name in _shared.items():
        if not stream.closed and os.path.exists(name):
            stream.flush()
            opener = private_copies.open_descriptor if rule(name) else os.open
            descriptor = opener(name, os.O_RDWR | os.O_APPEND)
            os.dup2(descriptor, stream.fileno(), inheritable=False)
            os.close(descriptor)
