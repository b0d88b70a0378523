"""Adapts `numpy.memmap` to code that a worker runs again (see files/repeats.py)."""

from __future__ import annotations

import os
from contextlib import nullcontext
from typing import Any

from teson.common.file_events import muted
from teson.launch.compat import NUMPY, Original
from teson.launch.files import private_copies
from teson.launch.files.one_writer import writer
from teson.launch.files.repeats import is_spared

from .mapped_files import protect


def adapt() -> None:
    """Keeps repeated code from changing a file through a mapping."""

    @NUMPY.wrap("numpy:memmap.__new__")
    def map_file(
        original: Original, cls: type, filename: Any, *others: object, **keywords: object
    ) -> object:
        role = writer.current
        mode = others[1] if len(others) > 1 else keywords.get("mode", "r+")
        is_update = mode in ("r+", "readwrite")
        # A file may be huge, so it gets a private mapping and no copy.
        is_diverted = role and role.diverts(filename)
        keeps_file = role and is_diverted and is_update and role.file_to_read(filename) is filename
        if is_update and not is_diverted and _is_spared_for_good(filename):
            if len(others) > 1:
                others = others[0], "c", *others[2:]
            else:
                keywords["mode"] = "c"
        with muted() if keeps_file else nullcontext():
            array = original(cls, filename, *others, **keywords)
        if "+" in array.mode and array.filename:
            has_copy = is_diverted or not is_update or private_copies.find(array.filename)
            protect(array, has_real_file=bool(keeps_file or not has_copy))
        return array


def _is_spared_for_good(file: Any) -> bool:
    return is_spared(file) and private_copies.is_kept_for_good(os.path.realpath(file))
