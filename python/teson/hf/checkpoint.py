"""Reads a checkpoint's weights one tensor at a time."""

from __future__ import annotations

import ctypes
import json
import os

import torch

from teson.prepare.problems import InputError
from teson.program import LIBRARY


class Checkpoint:
    """The library keeps one checkpoint open, so only the newest of these objects may be read."""

    def __init__(self, folder: str | os.PathLike[str]) -> None:
        self._library = ctypes.CDLL(str(LIBRARY))
        self._library.teson_open_checkpoint.restype = ctypes.c_char_p
        read = self._library.teson_read_weight_range
        read.restype = ctypes.c_char_p
        read.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_size_t]
        found = json.loads(self._library.teson_open_checkpoint(os.fsencode(folder)))
        if "error" in found:
            raise InputError(found["error"])
        self.shapes: dict[str, list[int]] = {p["name"]: p["shape"] for p in found["parameters"]}
        self._offsets = {p["name"]: p["offset"] for p in found["parameters"]}

    def read(self, name: str) -> torch.Tensor:
        tensor = torch.empty(self.shapes[name], dtype=torch.float32)
        first = self._offsets[name]
        if error := self._library.teson_read_weight_range(tensor.data_ptr(), first, tensor.numel()):
            raise OSError(error.decode(errors="replace"))
        return tensor
