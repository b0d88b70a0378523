"""Writes a file for `torch.load` whose tensors are never all in memory."""

from __future__ import annotations

import ctypes
import struct
import zipfile
from collections.abc import Callable
from typing import IO, Any

import torch

from teson.common.devices import host_chunks
from teson.launch import FilePath
from teson.launch.state.values import TensorSlot, map_leaves
from teson.launch.tensor.elements import dense

_ZIP_HEADER = struct.Struct("<26xHH")  # It ends with the lengths of the two fields that follow it.


def save_in_turn(value: object, path: FilePath, read: Callable[[Any], torch.Tensor]) -> None:
    """Works like `torch.save`. `read` gives the values of one tensor or TensorSlot at a time."""
    leaves: list[torch.Tensor | TensorSlot] = []

    def stand_in(leaf: object) -> object:
        if not isinstance(leaf, (torch.Tensor, TensorSlot)):
            return leaf
        leaves.append(leaf)
        like = torch.empty(leaf.shape, dtype=leaf.dtype, device="meta")
        # Unlike `torch.empty` in deterministic mode, this leaves its pages without memory.
        untouched = torch.UntypedStorage(like.nbytes)  # type: ignore[no-untyped-call]
        empty = torch.empty(0, dtype=like.dtype, device="cpu")
        return empty.set_(untouched, 0, like.shape, like.stride())

    with torch.serialization.skip_data():
        torch.save(map_leaves(stand_in, value), path)
    with open(path, "r+b") as file:
        # A tensor within an object of another class would have a record too, and get no values.
        for leaf, offset in zip(leaves, _offsets_of_tensors(file), strict=True):
            file.seek(offset)
            for chunk in host_chunks(dense(read(leaf))):
                file.write((ctypes.c_char * chunk.nbytes).from_address(chunk.data_ptr()))


def _offsets_of_tensors(file: IO[bytes]) -> list[int]:
    """torch numbers the records of a zip file in the order in which it has met the tensors."""
    offsets = {}
    for record in zipfile.ZipFile(file).infolist():
        *_, folder, number = record.filename.split("/")
        if folder == "data" and number.isdecimal():
            file.seek(record.header_offset)
            lengths = _ZIP_HEADER.unpack(file.read(_ZIP_HEADER.size))
            offsets[int(number)] = file.tell() + sum(lengths)
    return [offsets[number] for number in sorted(offsets)]
