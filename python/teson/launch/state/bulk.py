"""Tells whether a large container, such as a list of samples, has changed anywhere inside."""

from __future__ import annotations

import math
import pickle
import zlib
from collections import UserDict, deque
from collections.abc import Container
from contextlib import suppress
from pathlib import PurePath
from typing import Any, NamedTuple

import numpy
import torch

from .values import is_data, sampled, stamp

_BULK_BYTES_MIN = 1 << 20
_ENTRY_BYTES_MAX = 1 << 14  # A larger entry may have a part that all entries share.
QUICK_BYTES_MAX = 16 << 20  # A checksum of so many takes about a tenth of a second.


class Checksum(NamedTuple):
    """A container's checksum, valid only in this process: a tensor counts by its id and version."""

    crc: int
    size: int  # in bytes, without the elements of tensors


class _Summer(pickle.Pickler):
    """Uses pickle as a fast walk over containers, and keeps only the CRC of the pickled bytes."""

    def __init__(self, bytes_max: float) -> None:
        super().__init__(self)
        self.fast = True  # pickle's memo would take more memory than the objects themselves.
        self.checksum = Checksum(crc=0, size=0)
        self._bytes_max = bytes_max

    def sum(self, value: object) -> Checksum | None:
        try:
            self.dump(value)
        except Exception:
            return None
        return self.checksum

    def write(self, data: bytes) -> None:
        crc, size = self.checksum
        self.checksum = Checksum(zlib.crc32(data, crc), size + len(data))
        if self.checksum.size > self._bytes_max:
            raise OverflowError

    def reducer_override(self, leaf: Any) -> Any:
        """Describes an object that is not a builtin, without calling its `__reduce__`."""
        if leaf is tuple:
            return NotImplemented
        if isinstance(leaf, torch.Tensor):
            return tuple, (id(leaf), leaf._version)
        if isinstance(leaf, numpy.memmap):  # Its file has its elements.
            return tuple, (id(leaf),)
        if isinstance(leaf, (numpy.ndarray, numpy.generic)) and not leaf.dtype.hasobject:
            return tuple, (leaf.tobytes(),)
        if isinstance(leaf, (dict, UserDict)):
            return tuple, tuple(leaf.items())
        if isinstance(leaf, (list, tuple, deque)):
            return tuple, tuple(leaf)
        return tuple, (str(leaf) if isinstance(leaf, PurePath) else vars(leaf),)


class _PartialSummer(_Summer):
    skipped: Container[int] = ()  # the ids of objects to leave out, at several times the cost

    def persistent_id(self, value: object) -> int | None:
        return id(value) if id(value) in self.skipped else None


def checksum_of(value: object, bytes_max: float = math.inf) -> Checksum | None:
    """Returns the checksum, or None for a value over `bytes_max`, a cycle or a native object."""
    return _Summer(bytes_max).sum(value)


def checksum_of_entry(value: object, watched: Container[int]) -> int | None:
    """Returns a checksum that may leave out the objects with the `watched` ids."""
    if not (found := checksum_of(value, _ENTRY_BYTES_MAX)):
        summer = _PartialSummer(math.inf)
        summer.skipped = watched
        found = summer.sum(value)
    return hash(found) if found else None


class UnchangedData:
    """Tracks the large containers, such as data sets, that have not changed since training began.

    A restarted worker rebuilds these containers, so they are neither saved nor sent."""

    def __init__(self) -> None:
        self._by_id: dict[int, tuple[object, Checksum, int]] = {}  # each with its stamp

    def has(self, value: object) -> bool:
        return id(value) in self._by_id

    def add(self, value: object) -> bool:
        """Tracks `value` if it is a large list or dict of data. Returns whether it is tracked."""
        if type(value) in (list, dict) and not self.has(value):
            with suppress(RecursionError):  # It contains itself.
                found = is_data(sampled(value, 0, {})) and checksum_of(value)
                if found and found.size >= _BULK_BYTES_MIN:
                    self._by_id[id(value)] = value, found, stamp(value)
        return self.has(value)

    def stamps(self) -> dict[int, int]:
        """Returns, by the id of each container, a digest that other processes can compare with."""
        return {number: first_stamp for number, (_, _, first_stamp) in self._by_id.items()}

    def clear(self) -> None:
        self._by_id.clear()

    def drop_changed(self, is_quick: bool = False) -> None:
        """Forgets the containers that have changed. `is_quick` only samples very large ones."""
        for value, first, first_stamp in list(self._by_id.values()):
            is_read = first.size <= QUICK_BYTES_MAX or not is_quick
            if stamp(value) != first_stamp or (is_read and checksum_of(value) != first):
                del self._by_id[id(value)]
