"""Reads and restores the hash table of a set, which decides its order and what `pop` returns.

That table depends on the set's whole history, so equal sets iterate differently. Python has no
interface for it, so this module uses CPython's `PySetObject` (Include/cpython/setobject.h).
"""

from __future__ import annotations

import ctypes
from collections.abc import Set
from typing import NamedTuple

import numpy

_SMALL_SLOTS = 8  # A table of this size lies within the object.
_REMOVED = -1  # the hash of a slot whose element has been removed
_allocate = ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.c_size_t)(("PyMem_Malloc", ctypes.pythonapi))
_free = ctypes.PYFUNCTYPE(None, ctypes.c_void_p)(("PyMem_Free", ctypes.pythonapi))


class _SetObject(ctypes.Structure):
    _fields_ = [
        ("head", ctypes.c_byte * object.__basicsize__),
        ("fill", ctypes.c_ssize_t),
        ("used", ctypes.c_ssize_t),
        ("mask", ctypes.c_ssize_t),
        ("table", ctypes.c_void_p),
        ("hash", ctypes.c_ssize_t),
        ("finger", ctypes.c_ssize_t),
    ]


class Layout(NamedTuple):
    slots: bytes  # for each slot: 0 if it is empty, 1 if it has an element, 2 if it once had one
    finger: int  # the slot at which `pop` begins to search


def _table_of(elements: Set[object]) -> numpy.ndarray:
    """Views the table, with the address and the hash of an element in each row."""
    fields = _SetObject.from_address(id(elements))
    words = (ctypes.c_ssize_t * (2 * (fields.mask + 1))).from_address(fields.table)
    return numpy.frombuffer(words, numpy.intp).reshape(-1, 2)


def _removed_marker() -> int:
    emptied = {0}
    emptied.remove(0)
    return int(_table_of(emptied)[0, 0])


def layout_of(elements: Set[object]) -> Layout:
    addresses, hashes = _table_of(elements).T
    slots = (addresses != 0).astype(numpy.uint8) + (hashes == _REMOVED)
    return Layout(slots.tobytes(), _SetObject.from_address(id(elements)).finger)


def arrange(elements: Set[object], order: list[object], layout: Layout) -> None:
    """Gives a set the `layout`, in which its elements have this `order`.

    The set stays as it is if its elements have other hashes here, as addresses are."""
    slots = numpy.frombuffer(layout.slots, numpy.uint8)
    size = len(slots)
    if size < _SMALL_SLOTS or size & (size - 1) or slots.all() or slots.max() > 2:
        raise ValueError("a set has no valid layout")
    present = _table_of(elements).copy()
    rows = {address: row for row, address in enumerate(present[:, 0].tolist())}
    is_whole = len(elements) == len(order) == (slots == 1).sum()
    if not is_whole or not all(id(each) in rows for each in order):
        return
    table = numpy.zeros((size, 2), numpy.intp)
    table[slots == 1] = present[[rows[id(each)] for each in order]]
    table[slots == 2] = _removed_marker(), _REMOVED
    _install(elements, table)
    if all(each in elements for each in order):
        _SetObject.from_address(id(elements)).finger = layout.finger
    else:
        _install(elements, present)


def _install(elements: Set[object], table: numpy.ndarray) -> None:
    """The new table has the same elements, so their reference counts stay right."""
    fields = _SetObject.from_address(id(elements))
    small = id(elements) + ctypes.sizeof(_SetObject)
    address = small if len(table) == _SMALL_SLOTS else _allocate(table.nbytes)
    if not address:
        raise MemoryError
    ctypes.memmove(address, table.ctypes.data, table.nbytes)
    earlier = fields.table
    fields.table = address
    fields.mask = len(table) - 1
    fields.fill = numpy.count_nonzero(table[:, 0])
    if earlier != small:
        _free(earlier)
