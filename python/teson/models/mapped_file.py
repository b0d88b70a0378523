"""Finds the safetensors file that a tensor's memory maps, as after `from_pretrained`."""

from __future__ import annotations

import ctypes
import os
from dataclasses import dataclass

import torch


def bytes_of(tensor: torch.Tensor) -> memoryview:
    """The memory of a contiguous tensor, which must outlive the view. This needs no NumPy."""
    return memoryview((ctypes.c_ubyte * tensor.nbytes).from_address(tensor.data_ptr()))


@dataclass(frozen=True)
class FileRange:
    path: str
    offset: int

    def after(self, count: int) -> FileRange:
        return FileRange(self.path, self.offset + count)

    def read(self, count: int) -> torch.Tensor:
        """Unlike the pages of a mapping, these bytes leave memory with their tensor."""
        data = torch.empty(count, dtype=torch.uint8)
        with open(self.path, "rb") as file:
            file.seek(self.offset)
            if count and file.readinto(bytes_of(data)) != count:
                raise OSError(f"'{self.path}' is cut off: download or save the model again")
        return data


def mapped_range(address: int) -> FileRange | None:
    with open("/proc/self/maps", "rb") as maps:
        for line in maps:
            if b" /" not in line:
                continue
            span, _, offset, _, _, name = line.rstrip(b"\n").split(maxsplit=5)
            begin, end = (int(bound, 16) for bound in span.split(b"-"))
            if begin <= address < end:
                path = os.fsdecode(name)
                found = FileRange(path, int(offset, 16) + address - begin)
                return found if _is_safetensors(path) else None
    return None


def _is_safetensors(path: str) -> bool:
    """In the Hub's cache, files are named by their hash."""
    if not os.path.isfile(path):
        return False
    with open(path, "rb") as file:
        return file.read(10)[8:] == b'{"'
