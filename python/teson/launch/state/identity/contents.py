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


class Contents:
    """The addresses of what some containers held when it was made.

    A new object may get a freed one's address. So a replacement is certain to be seen only if the
    caller keeps the old object alive."""

    def __init__(self, containers: Iterable[Any]) -> None:
        self._dicts: list[dict[object, object]] = []
        self._views: list[Collection[object]] = []
        for each in containers:
            if issubclass(type(each), dict):
                self._dicts.append(each)
                # It has an order of its own, beside that of its base class.
                if issubclass(type(each), collections.OrderedDict) and dict.__len__(each) > 1:
                    self._views.append(collections.OrderedDict.keys(each))
            elif issubclass(type(each), Mapping):  # such as the attributes of a class
                self._views.append(each.values())
            else:
                self._views.append(each)
        self._digest = self._read()

    def are_unchanged(self) -> bool:
        return self._read() == self._digest

    def _read(self) -> tuple[int, list[int]]:
        objects = list(itertools.chain.from_iterable(self._views))
        return _hash_addresses()(self._dicts, objects), list(map(len, self._views))
