"""Adapts `numpy.memmap` to code that a worker runs again (see runtime/repeats.py)."""

from __future__ import annotations

import mmap

from teson.launch.compat import NUMPY, Original
from teson.launch.runtime import mappings, private_copies
from teson.launch.runtime.repeats import is_spared


def adapt() -> None:
    """Keeps repeated code from changing a file through a mapping."""

    @NUMPY.wrap("numpy:memmap.__new__")
    def map_file(original: Original, *arguments: object, **keywords: object) -> object:
        array = original(*arguments, **keywords)
        if "+" in array.mode and is_spared(array.filename):
            mappings.detached[id(array)] = array
            # With mode "w+" or a private copy, NumPy's `open` has already been diverted to another
            # file.
            if array.mode == "r+" and not private_copies.find(array.filename):
                mappings.remap(array, mmap.MAP_PRIVATE)
        return array
