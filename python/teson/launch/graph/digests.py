"""Digests of answers, arguments and state, which are the same in every process."""

from __future__ import annotations

import enum
import types
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import numpy
import torch

from teson.common.encoding.codec import FROZEN_DICTS
from teson.launch.state.values import digest, hash_text
from teson.launch.tensor.elements import is_ordinary

from . import kinds
from .constants import is_constant
from .originals import parts_of

_EXACT = frozenset({type(None), bool, int, str, bytes})
_ADDRESS_MIN = 1 << 40  # A larger integer may be an `id`, or a time in nanoseconds.


class Digest(NamedTuple):
    """Floating-point numbers stand apart, since timings and other hardware change those."""

    exact: int
    floats: int


class _Digester:
    def __init__(self, parts_of_state: Callable[[object], Any] | None) -> None:
        self._parts_of_state = parts_of_state
        self._seen: dict[int, tuple[int, object]] = {}
        self.floats = 0

    def describe(self, value: Any) -> object:
        cls = type(value)
        if cls is int and self._parts_of_state and abs(value) >= _ADDRESS_MIN:
            return "an address"
        if cls in _EXACT:
            return hex(value) if cls is int else value
        if issubclass(cls, (float, complex, numpy.inexact)):
            return self._note_floats(repr(value))
        if id(value) not in self._seen:
            self._seen[id(value)] = 0, value  # The value may contain itself.
            self._seen[id(value)] = hash_text(repr(self._describe_object(value))), value
        return self._seen[id(value)][0]

    def _note_floats(self, text: str) -> str:
        self.floats = (self.floats + hash_text(text)) % (1 << 63)
        return "floats"

    def _describe_object(self, value: Any) -> object:
        cls = type(value)
        is_set = isinstance(value, (set, frozenset))
        if self._parts_of_state and not is_set and (parts := self._parts_of_state(value)):
            return list(map(self._describe_entries, parts))
        if isinstance(value, torch.Tensor):
            # A sharded tensor cannot be read here.
            elements = str(digest(value)) if is_ordinary(value) else ""
            is_exact = not (value.is_floating_point() or value.is_complex())
            return tuple(value.shape), elements if is_exact else self._note_floats(elements)
        if cls is numpy.ndarray and not value.dtype.hasobject:
            elements = str(digest(value))
            is_exact = value.dtype.kind not in "fc"
            return value.shape, elements if is_exact else self._note_floats(elements)
        if cls is not torch.device and (is_constant(value) or isinstance(value, enum.Enum)):
            return str(value)
        if isinstance(value, (type, types.FunctionType)):
            return value.__qualname__
        if is_set:
            plain = [repr(self.describe(each)) for each in value if _is_plain(each)]
            return sorted(plain), len(value)
        is_frozen = isinstance(value, tuple) or cls in FROZEN_DICTS
        is_data = is_frozen or kinds.is_own_data(cls) or kinds.is_record(cls)
        if not is_data or isinstance(value, kinds.GENERATORS):
            return cls.__name__
        return list(map(self._describe_entries, parts_of(value)))

    def _describe_entries(self, entries: Any) -> object:
        if isinstance(entries, Mapping):  # Workers may have merged microbatches' keys differently.
            return sorted(repr((self.describe(k), self.describe(v))) for k, v in entries.items())
        classes = set(map(type, entries))
        if classes == {float}:
            return len(entries), self._note_floats(repr(entries))
        if classes == {int} and max(map(abs, entries)) < _ADDRESS_MIN:
            return entries
        return list(map(self.describe, entries))


def _is_plain(value: object) -> bool:
    """The order in which other elements of a set are described would depend on their addresses."""
    return all(map(_is_plain, value)) if type(value) is tuple else type(value) in _EXACT


def digest_of(value: object, parts_of_state: Callable[[object], Any] | None = None) -> Digest:
    """Objects that are not data count only by their class.

    For an actor's state, a function returns the attributes and contents that count of an object, or
    None for all. Integers that may be addresses are then left out."""
    digester = _Digester(parts_of_state)
    try:
        return Digest(hash_text(repr(digester.describe(value))) >> 1, digester.floats)
    except RecursionError:
        return Digest(0, 0)
