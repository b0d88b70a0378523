"""Keeps code that a worker runs again from changing the files of the code's first run.

The files that such code must not change are *spared*: writes are diverted, and removals and renames
are skipped. Undoing the changes later would not be enough, since other workers are using the files
meanwhile. A rule says which files are spared:

- A restarted worker on its way to the saved step spares the run's results (results.py).
- A worker that repeats a guarded block before the training spares the files that exist.
- A check spares the files from before it, and a replay all files (read_only.py).

In later guarded blocks, a worker must see its own changes instead: see one_writer/.
"""

from __future__ import annotations

import os
import shutil
import weakref
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from typing import IO, Any

from teson.common.file_events import muted
from teson.launch import FilePath, Refusal
from teson.launch.compat import Original
from teson.launch.runtime.call_site import caller
from teson.launch.runtime.journals import mappings

from . import open_logs, private_copies
from .interception import intercepting, paths_in
from .private_copies import PathRule

# This dict has the path of each open file that may outlive the block that opened the file.
_shared: weakref.WeakKeyDictionary[IO[Any], str] = weakref.WeakKeyDictionary()
_rules: list[PathRule] = []
_archives = weakref.WeakSet[IO[Any]]()  # the diverted files that one of these modules has opened
_ARCHIVERS = "gzip", "bz2", "lzma", "zipfile", "tarfile"
_WRITING = os.O_WRONLY | os.O_RDWR


def is_spared(file: object) -> bool:
    """Whether the running code must leave this file or folder as it is."""
    if not _rules or not isinstance(file, (str, bytes, os.PathLike)):
        return False
    return any(rule(os.path.realpath(os.fsdecode(file))) for rule in _rules)


@contextmanager
def sparing(rule: PathRule, is_guarded: bool, is_final: bool = False) -> Iterator[None]:
    """Spares the paths for which `rule` is true, for the length of a block.

    A spared file that the block leaves open appends to the real file afterwards. If the block
    `is_guarded`, all files that it opens for writing do so, since any worker may become the main
    process. A block that `is_final` lasts as long as the process."""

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
            if is_final and "+" in mode and is_spared(file):
                private_copies.make_full(file)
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
            share(stream, os.path.abspath(stream.name))
        if is_diverted and not is_final and caller().f_globals["__name__"] in _ARCHIVERS:
            _archives.add(stream)
        if is_diverted and "w" in mode and not is_guarded:
            open_logs.reopened.add(stream)
        return stream

    def open_descriptor(
        original: Original, path: FilePath, flags: int, *others: object, **keywords: object
    ) -> object:
        changes = flags & (_WRITING if is_final else os.O_TRUNC)
        if not changes or keywords.get("dir_fd") or not is_spared(path) or os.path.isdir(path):
            return original(path, flags, *others, **keywords)
        if is_final and not flags & (os.O_TRUNC | os.O_APPEND):
            private_copies.make_full(path)
        descriptor = private_copies.open_descriptor(path, flags & ~os.O_EXCL)
        if not is_final:
            stack.callback(_attach, descriptor, os.dup(descriptor), os.path.abspath(path))
        return descriptor

    def change(original: Original, *arguments: Any, **keywords: object) -> None:
        is_link = original.__name__ in ("link", "symlink")  # A link leaves its source alone.
        affected = arguments[1:] if is_link else arguments
        if not any(map(is_spared, paths_in(affected, keywords))):
            # The main process may have removed the file. `Path.mkdir` needs that error.
            may_be_gone = is_guarded and original.__name__ != "mkdir"
            with suppress(FileNotFoundError) if may_be_gone else nullcontext():
                original(*arguments, **keywords)
        elif original.__name__ in ("rename", "replace"):
            with suppress(OSError):
                _copy_privately(*paths_in(arguments, keywords)[:2])
                os.remove(arguments[0])  # The temporary source goes, unless it is spared too.

    with ExitStack() as stack:
        # Callbacks run in reverse, so the next two callbacks see only the enclosing blocks' rules.
        stack.callback(redirect_shared, is_spared)
        stack.callback(mappings.attach, is_spared)
        _rules.append(rule)
        stack.callback(_rules.remove, rule)
        redirect_shared(is_spared)
        mappings.divert(is_spared)
        in_os = {"open": open_descriptor, "mkdir": change, "truncate": change}
        stack.enter_context(intercepting(open_file, change, **in_os))
        yield


def _attach(descriptor: int, duplicate: int, path: str) -> None:
    """Lets a diverted descriptor append to the real file, unless the script has closed it."""
    with suppress(OSError):
        if os.path.sameopenfile(descriptor, duplicate):
            real = os.open(path, os.O_RDWR | os.O_APPEND)
            os.dup2(real, descriptor, inheritable=False)
            os.close(real)
    os.close(duplicate)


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
    """Creates the real files that only this worker has open, as one with the time in its name.

    Raises Refusal for an open archive, whose index or compressor is in a dead process's memory."""
    for name in (_shared[stream] for stream in _archives if not stream.closed):
        raise Refusal(
            f"the script holds '{name}' open across steps, and a new main process cannot continue "
            'an archive. Open it with mode "a" for each write, and close it again'
        )
    for stream, name in _shared.items():
        if not stream.closed and os.fstat(stream.fileno()).st_nlink == 0:
            os.makedirs(os.path.dirname(name), exist_ok=True)
            os.close(os.open(name, os.O_WRONLY | os.O_CREAT, 0o666))
    redirect_shared(is_spared)


def redirect_shared(
    rule: PathRule, divert: Callable[[str, int], int] = private_copies.open_descriptor
) -> None:
    """Diverts the open files that `rule` selects, and points all other open files at real files."""
    for stream, name in _shared.items():
        if not stream.closed and os.path.exists(name):
            stream.flush()
            opener = divert if rule(name) else os.open
            descriptor = opener(name, os.O_RDWR | os.O_APPEND)
            os.dup2(descriptor, stream.fileno(), inheritable=False)
            os.close(descriptor)
