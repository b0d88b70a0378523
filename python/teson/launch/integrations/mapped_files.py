"""Keeps code that a worker runs again from changing a file through `mmap.mmap`."""

from __future__ import annotations

import mmap
import os
import sys
from typing import Any

from teson.common.file_events import muted
from teson.common.own_code import is_scripts_call, is_user_file
from teson.launch.compat import PYTHON
from teson.launch.files.one_writer import writer
from teson.launch.files.repeats import is_spared
from teson.launch.runtime.journals import mappings, rollback

_DEFAULTS = dict(fileno=-1, length=0, flags=mmap.MAP_SHARED, prot=-1, access=0, offset=0)


class _Mapping(mmap.mmap):
    """Takes the place of `mmap.mmap`, and has the attributes of a memmap that mappings.py needs."""

    mode = "r+"
    base = property(lambda self: self)
    nbytes = property(len)

    def __init__(self, *given: int, **named: int) -> None:
        call = _DEFAULTS | dict(zip(_DEFAULTS, given)) | named
        is_shared = call["flags"] & mmap.MAP_SHARED and call["access"] <= mmap.ACCESS_WRITE
        is_writable = call["prot"] & mmap.PROT_WRITE and call["access"] != mmap.ACCESS_READ
        is_scripts = is_user_file(sys._getframe(1).f_code.co_filename)
        role = writer.current
        if not (role and is_scripts and is_shared and is_writable and call["fileno"] >= 0):
            return
        mapped = os.readlink(f"/proc/self/fd/{call['fileno']}")
        self.filename = role.original_of(mapped)
        self.offset = call["offset"]
        if mapped != self.filename or os.path.isfile(mapped):
            protect(self, has_real_file=mapped == self.filename)


def adapt() -> None:
    PYTHON.replace("mmap:mmap", _Mapping)


def protect(array: Any, has_real_file: bool) -> None:
    """Takes a new writable mapping, whose `open` may have been diverted to a private file."""
    role = writer.current
    is_diverted = role is not None and role.diverts(array.filename)
    is_private = is_diverted or is_spared(array.filename)
    if is_private and has_real_file:
        with muted():
            mappings.remap(array, mmap.MAP_PRIVATE)
    if role and is_diverted:
        role.attach_later(array)
    elif is_private:
        mappings.detached[id(array)] = array
    path = os.path.realpath(array.filename)
    if role and rollback.current and is_scripts_call() and not role.is_unshared(path):
        mappings.follow(array, is_real=not is_private)
        rollback.current.note_mapping(path, is_new=array.mode == "w+")
