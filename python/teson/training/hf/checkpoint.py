"""Reads a checkpoint's weights one tensor at a time."""

from __future__ import annotations

import ctypes
import json
import math
import os
import re
import sys

import torch

from teson.common.problems import InputError
from teson.program import LIBRARY

_CHUNK_ELEMENTS = 1 << 22


class Checkpoint:
    """The library keeps one checkpoint open, so only the newest of these objects may be read."""

    def __init__(self, folder: str | os.PathLike[str]) -> None:
        # The library starts a Python of its own to reach a bucket.
        os.environ.setdefault("TESON_STORAGE_PYTHON", sys.executable)
        os.environ.setdefault("TESON_PACKAGE_PARENT", str(LIBRARY.parent.parent))
        self._library = ctypes.CDLL(str(LIBRARY))
        self._library.teson_open_checkpoint.restype = ctypes.c_char_p
        read = self._library.teson_read_weight_range
        read.restype = ctypes.c_char_p
        read.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_size_t]
        # pathlib takes a slash out of a URL.
        place = re.sub(rb"^(s3|gs|az):/+", rb"\1://", os.fsencode(folder))
        found = json.loads(self._library.teson_open_checkpoint(place))
        if "error" in found:
            raise InputError(found["error"])
        self.step: int = found["step"]
        self.shapes: dict[str, list[int]] = {p["name"]: p["shape"] for p in found["parameters"]}
        self._offsets = {p["name"]: p["offset"] for p in found["parameters"]}

    def read(self, name: str) -> torch.Tensor:
        return self._read_range(name, 0, math.prod(self.shapes[name])).view(self.shapes[name])

    def read_into(self, name: str, place: torch.Tensor) -> None:
        """`place` keeps its dtype and device. Only one chunk is held in fp32."""
        dense = place.contiguous()
        for index, part in enumerate(torch.split(dense.view(-1), _CHUNK_ELEMENTS)):
            part.copy_(self._read_range(name, index * _CHUNK_ELEMENTS, part.numel()))
        place.copy_(dense)

    def _read_range(self, name: str, first: int, count: int) -> torch.Tensor:
        tensor = torch.empty(count, dtype=torch.float32, device="cpu")
        first += self._offsets[name]
        if error := self._library.teson_read_weight_range(tensor.data_ptr(), first, count):
            raise OSError(error.decode(errors="replace"))
        return tensor
