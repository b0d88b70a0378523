"""Gives h5py a private file in code that runs again (see files/).

HDF5 caches a file's structure, so an open private file can never become the real one.
"""

from __future__ import annotations

import functools
import os
import shutil
import tempfile
from typing import Any

from teson.common.file_events import Change, FileEvent, announce, muted
from teson.launch import Refusal
from teson.launch.compat import H5PY, Original
from teson.launch.files import private_copies
from teson.launch.files.native_writes import path_to_read
from teson.launch.files.one_writer import writer
from teson.launch.files.repeats import is_spared
from teson.launch.runtime import process
from teson.launch.runtime.call_site import script_location

_UPDATES = ("a", "r+")
_REMEDY = "Open, write and close the file within job.once()"
_private: list[tuple[Any, str]] = []  # the identifier and the real path of each private file


def adapt() -> None:
    @H5PY.wrap("h5py:File.__init__")
    def initialize(
        original: Original,
        file: Any,
        name: Any,
        mode: str = "r",
        *others: object,
        **options: object,
    ) -> None:
        if not isinstance(name, (str, bytes, os.PathLike)):
            original(file, name, mode, *others, **options)
            return
        path = os.path.realpath(os.fsdecode(name))
        if mode == "r":
            original(file, path_to_read(name), mode, *others, **options)
        elif copy := _private_file(path, mode):
            original(file, copy, mode if mode in _UPDATES else "w", *others, **options)
            if not private_copies.is_kept_for_good(path):
                _private.append((file.id, path))
        else:
            announce(FileEvent(Change.WRITE if mode == "w" else Change.UPDATE, path))
            original(file, name, mode, *others, **options)

    if process.current:
        process.current.leader_listeners.append(_refuse_open_copies)


def _private_file(path: str, mode: str) -> str | None:
    """Returns where this worker is to write instead, or None if it may change the real file."""
    if writer.current and writer.current.diverts(path):
        if mode in _UPDATES:
            raise Refusal(
                f"all workers run the guarded block in which {script_location()} updates '{path}', "
                f"and HDF5 allows only one writer. {_REMEDY}"
            )
        return writer.current.private_file(path)
    if not is_spared(path):
        return None
    with muted():
        copy = private_copies.make(path) or os.path.join(_scratch_for(path).name, "copy")
        if mode in _UPDATES and os.path.isfile(path) and not os.path.exists(copy):
            shutil.copyfile(path, copy)
    return copy


@functools.cache
def _scratch_for(path: str) -> tempfile.TemporaryDirectory[str]:
    return tempfile.TemporaryDirectory(prefix="teson-")


def _refuse_open_copies(leads: bool) -> None:
    _private[:] = [(identifier, path) for identifier, path in _private if identifier.valid]
    for _, path in _private if leads else ():
        raise Refusal(
            f"the script holds '{path}' open across steps, so a new main process could continue "
            f"that file only by replacing it. {_REMEDY}"
        )
