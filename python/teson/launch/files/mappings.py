"""Keeps repeated code from writing to a spared file (see repeats.py) through `numpy.memmap`.

The script holds on to such an array, so the array is remapped at the same address: the mapping is
private while the file is spared, and shared with the file afterwards.
"""

from __future__ import annotations

import ctypes
import io
import mmap
import os
import weakref
from collections.abc import Callable
from typing import Any

from teson.common.file_events import muted

_MAP_FIXED = 0x10  # Python's `mmap` module lacks this constant.
detached = weakref.WeakValueDictionary[int, Any]()  # the arrays of spared files, by id


def attach(is_spared: Callable[[object], bool]) -> None:
    """Gives the real file to each array whose file is no longer spared."""
    for number, array in list(detached.items()):
        if not is_spared(array.filename):
            remap(detached.pop(number), mmap.MAP_SHARED)


def remap(array: Any, sharing: int) -> None:
    """Maps the real file at the array's address, with MAP_PRIVATE or MAP_SHARED."""
    if array.base.closed:
        return
    # NumPy begins its mapping at the page boundary before the array.
    lead = array.offset % mmap.ALLOCATIONGRANULARITY
    end = array.offset + array.nbytes
    # A later stage may have made the file smaller, or removed it.
    if not os.path.exists(array.filename) or os.path.getsize(array.filename) < end:
        with muted(), io.FileIO(array.filename, "a") as file:
            file.truncate(end)
    # Nothing diverts `FileIO`, which must reach the real file.
    with io.FileIO(array.filename, "r+" if sharing == mmap.MAP_SHARED else "r") as file:
        result = ctypes.CDLL(None).mmap(
            ctypes.c_void_p(array.ctypes.data - lead),
            ctypes.c_size_t(len(array.base)),
            mmap.PROT_READ | mmap.PROT_WRITE,
            sharing | _MAP_FIXED,
            file.fileno(),
            ctypes.c_long(array.offset - lead),
        )
    if result == -1:
        raise OSError(f"cannot map '{array.filename}' again")
