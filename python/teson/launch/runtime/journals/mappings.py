"""Keeps repeated code from writing to a file through `numpy.memmap` or `mmap.mmap`.

The script holds on to such an array, so the array is remapped at the same address: the mapping is
private while the file is spared or diverted (see launch/files), and shared afterwards.
"""

from __future__ import annotations

import ctypes
import io
import itertools
import mmap
import os
import weakref
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from teson.common.file_events import muted

_MAP_FIXED = 0x10  # Python's `mmap` module lacks this constant.
MAP_NORESERVE = 0x4000  # Without it, a private mapping must fit into the host's memory.
# These three hold arrays by their id.
followed = weakref.WeakValueDictionary[int, Any]()  # the script's writable arrays
detached = weakref.WeakValueDictionary[int, Any]()  # those that it has made of spared files
_diverted = weakref.WeakValueDictionary[int, Any]()
_files: dict[int, os.stat_result] = {}  # the real file that a followed array has, or has had


def follow(array: Any, is_real: bool) -> None:
    followed[id(array)] = array
    _files.pop(id(array), None)
    if is_real:
        with suppress(OSError):
            _files[id(array)] = os.stat(array.filename)


def paths() -> set[str]:
    return {os.path.realpath(array.filename) for array in followed.values()}


@muted()
def divert(rule: Callable[[str], bool]) -> None:
    """Makes the arrays of the real files that `rule` selects private, and shares the others."""
    for number, array in list(followed.items()):
        is_private = rule(os.path.realpath(array.filename))
        if number in _files and is_private != (number in _diverted):
            if file := _reopen(array.filename, _files[number]):
                with file:
                    _map(array, mmap.MAP_PRIVATE if is_private else mmap.MAP_SHARED, file)
                if is_private:
                    _diverted[number] = array
                else:
                    del _diverted[number]


def _reopen(name: str, real: os.stat_result) -> io.FileIO | None:
    """The script may have renamed or removed the file, which `mmap` then still holds open."""
    for path in itertools.chain([name], map(str, Path("/proc/self/fd").iterdir())):
        with suppress(OSError):
            if os.path.samestat(os.stat(path), real):
                return io.FileIO(path, "r+")
    return None


def attach(is_spared: Callable[[object], bool]) -> None:
    """Gives the real file to each array whose file is no longer spared."""
    divert(is_spared)
    for number, array in list(detached.items()):
        if not is_spared(array.filename):
            remap(detached.pop(number), mmap.MAP_SHARED)


def remap(array: Any, sharing: int) -> None:
    """Maps the real file at the array's address, with MAP_PRIVATE or MAP_SHARED."""
    if array.base.closed:
        return
    end = array.offset + array.nbytes
    # A later stage may have made the file smaller, or removed it.
    if not os.path.exists(array.filename) or os.path.getsize(array.filename) < end:
        with muted(), io.FileIO(array.filename, "a") as file:
            file.truncate(end)
    # Nothing diverts `FileIO`, which must reach the real file.
    with io.FileIO(array.filename, "r+" if sharing == mmap.MAP_SHARED else "r") as file:
        _map(array, sharing, file)
        if sharing == mmap.MAP_SHARED:
            _files[id(array)] = os.fstat(file.fileno())


def _map(array: Any, sharing: int, file: io.FileIO) -> None:
    if array.base.closed:
        return
    # NumPy begins its mapping at the page boundary before the array.
    lead = array.offset % mmap.ALLOCATIONGRANULARITY
    result = ctypes.CDLL(None).mmap(
        ctypes.byref(ctypes.c_char.from_buffer(array.base)),
        ctypes.c_size_t(len(array.base)),
        mmap.PROT_READ | mmap.PROT_WRITE,
        sharing | _MAP_FIXED | MAP_NORESERVE,
        file.fileno(),
        ctypes.c_long(array.offset - lead),
    )
    if result == -1:
        raise OSError(f"cannot map '{array.filename}' again")
