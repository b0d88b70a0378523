"""Treats the contents of a container or tensor as a variable, to see and undo changes in place."""

from __future__ import annotations

import collections
from typing import Any, NamedTuple

import numpy
import torch

from teson.launch.state.holders import are_identical
from teson.launch.state.identity.contents import addresses_in
from teson.launch.tensor.elements import is_ordinary

# Larger contents are probably data. They are not copied, so a change to them cannot be undone.
_COPIED_ENTRIES_MAX = 4096
_COPIED_BYTES_MAX = 1 << 16
_DICTS = dict, collections.defaultdict, collections.OrderedDict, collections.Counter


def has_contents(value: Any) -> bool:
    if type(value) is torch.Tensor:
        return is_ordinary(value) and value.is_contiguous() and not value.is_inference()
    if type(value) is numpy.ndarray:
        return bool(value.flags.writeable)
    return type(value) in (list, set, collections.deque, *_DICTS)


class _Version(NamedTuple):
    """The contents at one time."""

    mark: object  # a quick summary, which most changes alter
    copy: Any  # None for large contents


class Contents:
    """Works like a Variable. `read` returns the very same object until the contents change."""

    def __init__(self, path: str, value: Any) -> None:
        self.path = path
        self._value = value
        self._is_array = type(value) in (torch.Tensor, numpy.ndarray)
        self._version = _Version(self._mark(), self._copy())

    def _is_small(self) -> bool:
        if self._is_array:
            return bool(self._value.nbytes <= _COPIED_BYTES_MAX)
        return len(self._value) <= _COPIED_ENTRIES_MAX

    def _mark(self) -> object:
        if type(self._value) is torch.Tensor:
            return self._value._version  # Reading a GPU's tensor would make the host wait.
        if self._is_array:
            return self._is_small() and self._value.tobytes()
        is_small_list = type(self._value) is list and self._is_small()
        return addresses_in(self._value) if is_small_list else len(self._value)

    def _copy(self) -> Any:
        if not self._is_small():
            return None
        is_tensor = type(self._value) is torch.Tensor
        return self._value.detach().clone() if is_tensor else self._value.copy()

    def _has_entries(self, copy: Any) -> bool:
        if self._is_array or copy is None or type(copy) is list:
            return True  # The mark tells all that is known.
        if type(copy) is set:
            return bool(copy == self._value)
        if type(copy) in _DICTS and not are_identical(copy.values(), self._value.values()):
            return False
        return are_identical(copy, self._value)

    def read(self) -> _Version:
        mark = self._mark()
        if mark != self._version.mark or not self._has_entries(self._version.copy):
            self._version = _Version(mark, self._copy())
        return self._version

    def assign(self, version: _Version) -> None:
        """Brings back a result of `read`, unless that or the present contents are large."""
        value = self._value
        if version.copy is None or not self._is_small():
            return
        if self._is_array and value.shape != version.copy.shape:
            return
        if type(value) is torch.Tensor:
            value.data.copy_(version.copy)  # Its `_version` stays, so the census sees no change.
        elif self._is_array:
            value[...] = version.copy
        else:
            value.clear()
            fill = value.extend if type(value) in (list, collections.deque) else value.update
            fill(version.copy)
        self._version = version
