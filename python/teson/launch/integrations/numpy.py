"""Adapts `numpy.memmap` to code that a worker runs again (see files/repeats.py)."""

from __future__ import annotations

import mmap
import os
from typing import Any

from teson.common.file_events import muted
from teson.common.own_code import is_scripts_call
from teson.launch.compat import NUMPY, Original
from teson.launch.files import private_copies
from teson.launch.files.one_writer import writer
from teson.launch.files.repeats import is_spared
from teson.launch.runtime.journals import mappings, rollback


def adapt() -> None:
    """Keeps repeated code from changing a file through a mapping."""

    @NUMPY.wrap("numpy:memmap.__new__")
    def map_file(
        original: Original, cls: type, filename: Any, *others: object, **keywords: object
    ) -> object:
        if writer.current and writer.current.diverts(filename):
            return _map_on_follower(writer.current, original, cls, filename, *others, **keywords)
        if _is_update(others, keywords) and _is_spared_for_good(filename):
            # The file may be huge, so it gets a private mapping and no copy.
            if len(others) > 1:
                others = others[0], "c", *others[2:]
            else:
                keywords["mode"] = "c"
        array = original(cls, filename, *others, **keywords)
        _follow(array, is_real=not is_spared(array.filename))
        if "+" in array.mode and is_spared(array.filename):
            mappings.detached[id(array)] = array
            # With mode "w+" or a private copy, NumPy's `open` has already been diverted to another
            # file.
            if array.mode == "r+" and not private_copies.find(array.filename):
                mappings.remap(array, mmap.MAP_PRIVATE)
        return array


def _follow(array: Any, is_real: bool) -> None:
    if "+" in array.mode and array.filename and writer.current and is_scripts_call():
        path = os.path.realpath(array.filename)
        if rollback.current and not writer.current.is_unshared(path):
            mappings.follow(array, is_real)
            rollback.current.note_mapping(path, is_new=array.mode == "w+")


def _is_update(others: tuple[object, ...], keywords: dict[str, object]) -> bool:
    mode = others[1] if len(others) > 1 else keywords.get("mode", "r+")
    return mode in ("r+", "readwrite")


def _is_spared_for_good(file: Any) -> bool:
    return is_spared(file) and private_copies.is_kept_for_good(os.path.realpath(file))


def _map_on_follower(
    role: writer.Writer, original: Original, cls: type, filename: Any, *others: Any, **keywords: Any
) -> object:
    """Maps a private file. A real file may be huge, so it gets a private mapping and no copy."""
    if _is_update(others, keywords) and role.file_to_read(filename) is filename:
        with muted():
            array = original(cls, filename, *others, **keywords)
            mappings.remap(array, mmap.MAP_PRIVATE)
    else:
        array = original(cls, filename, *others, **keywords)
    if "+" in array.mode:
        role.attach_later(array)
        _follow(array, is_real=False)
    return array
