"""What `teson launch` changes in NumPy."""

from __future__ import annotations

from typing import Any

from teson.launch.compat import NUMPY
from teson.launch.runtime import mappings, private_copies
from teson.launch.runtime.repeats import is_spared


def adapt() -> None:
    """Keeps repeated code from changing a file through a mapping."""

    @NUMPY.wrap("numpy:memmap.__new__")
    def map_file(original: Any, *arguments: Any, **keywords: Any) -> Any:
        array = original(*arguments, **keywords)
        if "+" in array.mode and is_spared(array.filename):
            is_diverted = array.mode == "w+" or bool(private_copies.find(array.filename))
            mappings.detach(array, is_diverted)
        return array
