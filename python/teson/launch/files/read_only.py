"""Keeps `teson replay` from changing the outputs of the run that it repeats.

The function of a `job.once` must still run, since the training may depend on the function's value.
The function's writes go to a scratch folder instead. So do the script's own writes to existing
files.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import sys
from typing import Any, Callable

from teson.common.file_events import Change, FileEvent, announce
from teson.launch import FilePath
from teson.launch.compat import PYTHON, Original
from teson.launch.runtime.call_site import is_scripts_call

from . import private_copies
from .interception import intercepting, paths_in
from .one_writer import writer
from .repeats import is_spared

_WRITING = os.O_WRONLY | os.O_RDWR
_scratch = ""  # The scratch folder's path is empty unless this process is a replay.
_depth = 0  # how many invocations of `call` are running
_patches = contextlib.ExitStack()  # The patches last as long as the process.


class _StartsProgram(BaseException):
    """Ends a function before another program writes on its behalf."""


def install(scratch: str) -> None:
    """Diverts writes from now on. Temporary files lie in `scratch` too, and work as usual."""
    global _scratch
    _scratch = os.path.realpath(scratch)
    os.makedirs(_scratch, exist_ok=True)
    _patches.enter_context(intercepting(_open, _change, open=_open_descriptor, truncate=_change))
    PYTHON.wrap("tempfile:gettempdir")(lambda original: _scratch if _depth else original())
    sys.addaudithook(_audit)


def call(function: Callable[[], Any]) -> Any:
    """Calls `function` with its writes through Python's `open` diverted.

    Returns the function's value. A function that tries to start another program is stopped, and the
    result is None."""
    global _depth
    _depth += 1
    try:
        with contextlib.suppress(_StartsProgram):
            return function()
    finally:
        _depth -= 1


def write_natively(path: FilePath, write: Callable[[Any], None], size: Callable[[], int]) -> None:
    """Calls `write`, which bypasses Python's `open`, with the path that it may write to.

    That path is `path` or a copy. For a spared file that needs no copy, the call is skipped.
    `size` estimates the file's bytes."""
    if writer.current and writer.current.diverts(path):
        writer.current.write_privately(path, write, size())
        return
    if is_spared(path):
        if copy := private_copies.make(path):
            write(copy)
        return
    if _is_protected(path):
        path = _copy_of(path)
    elif isinstance(path, (str, os.PathLike)):
        announce(FileEvent(Change.WRITE, os.path.realpath(path)))
    with writer.current.writing(path) if writer.current else contextlib.nullcontext():
        write(path)


def path_to_read(path: Any) -> Any:
    """Returns where code that bypasses Python's `open` finds this worker's version of a file."""
    if writer.current:
        path = writer.current.file_to_read(path)
    return private_copies.find(path) or path


def _is_protected(path: object) -> bool:
    """Whether the running code's writes to `path` must go to the scratch folder."""
    if not _scratch or not isinstance(path, (str, bytes, os.PathLike)):
        return False
    if os.path.realpath(os.fsdecode(path)).startswith((_scratch, "/dev/null", "/proc/")):
        return False
    return _depth > 0 or (is_scripts_call() and os.path.exists(path))


def _copy_of(path: FilePath) -> str:
    """Returns a file's path in the scratch folder. The name stays, since some formats record it."""
    copy = _scratch + os.path.realpath(os.fsdecode(path))
    os.makedirs(os.path.dirname(copy), exist_ok=True)
    return copy


def _open(
    original: Original, file: FilePath, mode: str = "r", *others: object, **keywords: object
) -> object:
    # A file that does not exist may have been written to the scratch folder, and is read there.
    if _is_protected(file) and (set(mode) & set("wax+") or not os.path.exists(file)):
        source = file
        file = _copy_of(file)
        if "+" in mode and os.path.isfile(source) and not os.path.exists(file):
            shutil.copyfile(source, file)
    return original(file, mode, *others, **keywords)


def _open_descriptor(
    original: Original, path: FilePath, flags: int, *others: object, **keywords: object
) -> object:
    if flags & _WRITING and _is_protected(path):
        path = _copy_of(path)
        flags = flags | os.O_CREAT
    return original(path, flags, *others, **keywords)


def _change(original: Original, *arguments: object, **keywords: object) -> None:
    if not any(map(_is_protected, paths_in(arguments, keywords))):
        original(*arguments, **keywords)


def _audit(event: str, _: object) -> None:
    if _depth and event in ("subprocess.Popen", "os.system"):
        raise _StartsProgram
