"""Writes and finds safetensors files: a folder's, and the one that a tensor maps."""

from __future__ import annotations

import ctypes
import json
import os
import pathlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import BinaryIO

import torch


def bytes_of(tensor: torch.Tensor) -> memoryview:
    """The memory of a contiguous tensor, which must outlive the view. This needs no NumPy."""
    return memoryview((ctypes.c_ubyte * tensor.nbytes).from_address(tensor.data_ptr()))


def write_safetensors(
    file: BinaryIO,
    table: dict[str, tuple[str, torch.Tensor]],
    read: Callable[[str], torch.Tensor],
    metadata: dict[str, str] | None = None,
) -> None:
    """Holds one tensor at a time, unlike the library. `table` has the format's name for each one's
    dtype, and a tensor of its shape and size."""
    header: dict[str, object] = {"__metadata__": metadata} if metadata else {}
    end = 0
    for name, (dtype, like) in table.items():
        begin, end = end, end + like.nbytes
        header[name] = {"dtype": dtype, "shape": like.shape, "data_offsets": [begin, end]}
    text = json.dumps(header, separators=(",", ":"), ensure_ascii=False).encode()
    text += b" " * (-len(text) % 8)
    file.write(len(text).to_bytes(8, "little") + text)
    for name in table:
        values = read(name)
        file.write(bytes_of(values))


def weight_files(folder: pathlib.Path) -> list[pathlib.Path]:
    """The files that a Hugging Face folder should have its weights in."""
    whole, index = folder / "model.safetensors", folder / "model.safetensors.index.json"
    if whole.exists() or not index.exists():
        return [whole]
    names = set(json.loads(index.read_bytes())["weight_map"].values())
    return [folder / name for name in sorted(names)]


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


def _mappings() -> Iterator[tuple[range, FileRange]]:
    with open("/proc/self/maps", "rb") as maps:
        for line in maps:
            if b" /" in line:
                span, _, offset, _, _, name = line.rstrip(b"\n").split(maxsplit=5)
                begin, end = (int(bound, 16) for bound in span.split(b"-"))
                yield range(begin, end), FileRange(os.fsdecode(name), int(offset, 16))


def mapped_starts() -> set[int]:
    return {addresses.start for addresses, _ in _mappings()}


def mapped_range(address: int, ignored_starts: set[int]) -> FileRange | None:
    for addresses, file in _mappings():
        if address in addresses:
            counts = addresses.start not in ignored_starts and _is_safetensors(file.path)
            return file.after(address - addresses.start) if counts else None
    return None


def _is_safetensors(path: str) -> bool:
    """In the Hub's cache, files are named by their hash."""
    if not os.path.isfile(path):
        return False
    with open(path, "rb") as file:
        return file.read(10)[8:] == b'{"'
