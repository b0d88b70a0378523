"""Reads and restores the hash table of a set, which decides its order and what `pop` returns.

That table depends on the set's whole history, so equal sets iterate differently, and no order of
insertion rebuilds the slots of removed elements. Python has no interface for the table, so this
module uses CPython's `PySetObject` (Include/cpython/setobject.h).

It touches no memory unless `is_supported`. It needs only the standard library, so that its test can
run under every release that it supports.
"""

from __future__ import annotations

import array
import ctypes
import functools
import sys
import sysconfig
from collections.abc import Set
from typing import NamedTuple

# the first and the last that tests/replicated/set_layout_test.py passes
_RELEASES = (3, 11), (3, 15)
_SMALL_SLOTS = 8  # A table of this size lies within the object.
_SLOT_BYTES = 16  # the address of an element, and its hash
_REMOVED_HASH = -1
_EMPTY, _USED, _REMOVED = range(3)


class _Header(ctypes.Structure):
    _fields_ = [
        ("fill", ctypes.c_ssize_t),  # the slots that are not empty
        ("used", ctypes.c_ssize_t),
        ("mask", ctypes.c_ssize_t),
        ("table", ctypes.c_void_p),
        ("hash", ctypes.c_ssize_t),
        ("finger", ctypes.c_ssize_t),
    ]


_SMALL_OFFSET = object.__basicsize__ + ctypes.sizeof(_Header)


class Layout(NamedTuple):
    slots: bytes  # _EMPTY, _USED or _REMOVED for each. It has none if the layout is unknown.
    finger: int  # the slot at which `pop` begins to search


def _header_of(elements: Set[object]) -> _Header:
    return _Header.from_address(id(elements) + object.__basicsize__)


def _table_of(elements: Set[object]) -> array.array[int]:
    """Returns a copy of the table, in which addresses and hashes alternate."""
    header = _header_of(elements)
    return array.array("q", ctypes.string_at(header.table, _SLOT_BYTES * (header.mask + 1)))


@functools.cache
def is_supported() -> bool:
    """Whether this Python is a tested release, and a sample set has the expected fields."""
    first, last = _RELEASES
    if sys.implementation.name != "cpython" or not first <= sys.version_info[:2] <= last:
        return False
    size = _SMALL_OFFSET + _SMALL_SLOTS * _SLOT_BYTES + 8  # The weak references come last.
    if sysconfig.get_config_var("Py_GIL_DISABLED") or set.__basicsize__ != size:
        return False
    sample = {2, 5}
    sample.pop()
    header = _header_of(sample)
    fields = header.fill, header.used, header.mask, header.table, header.finger
    if fields != (2, 1, _SMALL_SLOTS - 1, id(sample) + _SMALL_OFFSET, 3):
        return False
    table = _table_of(sample)
    return table[1::2].tolist() == [0, 0, _REMOVED_HASH, 0, 0, 5, 0, 0] and table[10] == id(5)


def can_restore(elements: Set[object]) -> bool:
    """Without its layout, a set gets its order back only if inserting in that order gives it."""
    return is_supported() or list(set(iter(elements))) == list(elements)


def layout_of(elements: Set[object]) -> Layout:
    if not is_supported():
        return Layout(b"", 0)
    table = _table_of(elements)
    header = _header_of(elements)
    slots = bytes(map(bool, table[::2]))
    if header.fill != header.used:
        slots = bytes([slot + (code == _REMOVED_HASH) for slot, code in zip(slots, table[1::2])])
    return Layout(slots, header.finger)


def arrange(elements: Set[object], order: list[object], layout: Layout) -> None:
    """Gives a set the `layout`, in which its elements have this `order`.

    The set stays as it is if its elements have other hashes here, as addresses are. No other thread
    may be using the set. Raises ValueError for a layout that CPython would not make."""
    slots, finger = layout
    if not slots or not is_supported():
        return
    is_power_of_two = len(slots) >= _SMALL_SLOTS and not len(slots) & (len(slots) - 1)
    has_room = 5 * (len(slots) - slots.count(_EMPTY)) <= 4 * len(slots)  # or a search might not end
    if not (is_power_of_two and has_room) or max(slots) > _REMOVED or finger < 0:
        raise ValueError("a set has no valid layout")

    present = _table_of(elements)
    hashes = {
        x: code for x, code in zip(present[::2], present[1::2]) if code != _REMOVED_HASH and x
    }
    addresses = list(map(id, order))
    # The new table must have each element once, so that the reference counts stay right.
    if sorted(addresses) != sorted(hashes) or len(addresses) != slots.count(_USED):
        return
    rows = iter(addresses)
    table = array.array("q", bytes(_SLOT_BYTES * len(slots)))
    for index, slot in enumerate(slots):
        if slot == _USED:
            table[2 * index] = address = next(rows)
            table[2 * index + 1] = hashes[address]
        elif slot == _REMOVED:
            table[2 * index] = _removed_marker()
            table[2 * index + 1] = _REMOVED_HASH

    _install(elements, table)
    if all(each in elements for each in order):
        _header_of(elements).finger = finger
    elif _table_of(elements) == table:  # An element's `__eq__` could have changed the set.
        _install(elements, present)


@functools.cache
def _removed_marker() -> int:
    emptied = {0}
    emptied.remove(0)
    return _table_of(emptied)[0]


def _install(elements: Set[object], table: array.array[int]) -> None:
    allocate = ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.c_size_t)(
        ("PyMem_Malloc", ctypes.pythonapi)
    )
    free = ctypes.PYFUNCTYPE(None, ctypes.c_void_p)(("PyMem_Free", ctypes.pythonapi))
    count = len(table) // 2
    small = id(elements) + _SMALL_OFFSET
    address = small if count == _SMALL_SLOTS else allocate(count * _SLOT_BYTES)
    if not address:
        raise MemoryError
    old = _header_of(elements)
    earlier = old.table
    fill = count - table[::2].count(0)
    new = _Header(fill, old.used, count - 1, address, old.hash, old.finger)

    # Each assignment is one copy under the GIL, so the garbage collector always sees a whole set.
    _bytes_at(address, count * _SLOT_BYTES)[:] = table.tobytes()
    _bytes_at(ctypes.addressof(old), ctypes.sizeof(old))[:] = bytes(new)
    if earlier != small:
        free(earlier)


def _bytes_at(address: int, size: int) -> memoryview:
    return memoryview((ctypes.c_ubyte * size).from_address(address)).cast("B")
