"""Tells whether thousands of containers still hold the same objects, in one native pass."""

from __future__ import annotations

import collections
import ctypes
import functools
import itertools
from collections.abc import Collection, Iterable, Mapping
from typing import Any

from teson.program import LIBRARY


@functools.cache
def _hash_addresses() -> Any:
    function = ctypes.PyDLL(str(LIBRARY)).teson_hash_addresses
    function.argtypes = [ctypes.py_object, ctypes.py_object]
    function.restype = ctypes.c_uint64
    return function


def addresses_in(container: Collection[object]) -> int:
    """Hashes the addresses of one container's entries. A list's objects are not even touched."""
    objects = container if type(container) is list else list(container)
    return int(_hash_addresses()([], objects))


class Contents:
    """A hash of the addresses of the objects that some containers held at one moment.

    A new object may get a freed object's address. So a replacement is certain to be seen only if
    the caller keeps the old object alive."""

    def __init__(self, containers: Iterable[Any]) -> None:
        self._dicts: list[dict[object, object]] = []
        self._views: list[Collection[object]] = []
        for each in containers:
            if issubclass(type(each), dict):
                self._dicts.append(each)
                # An OrderedDict stores its order apart from the underlying dict.
                if issubclass(type(each), collections.OrderedDict) and dict.__len__(each) > 1:
                    self._views.append(collections.OrderedDict.keys(each))
            elif issubclass(type(each), Mapping):  # A class's attributes are such a mapping.
                self._views.append(each.values())
            else:
                self._views.append(each)
        self._digest = self._read()

    def are_unchanged(self) -> bool:
        return self._read() == self._digest

    def _read(self) -> tuple[int, list[int]]:
        objects = list(itertools.chain.from_iterable(self._views))
        return _hash_addresses()(self._dicts, objects), list(map(len, self._views))
