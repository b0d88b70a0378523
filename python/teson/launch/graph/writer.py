"""Pickles an object graph. reader.py describes the persistent ids."""

from __future__ import annotations

import contextlib
import copy
import enum
import functools
import io
import pickle
import types
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy
import torch

from teson.common.encoding import codec, names
from teson.common.own_code import is_user_file
from teson.launch import ProcessRole, StateDict
from teson.launch.state.values import memory_of
from teson.launch.state.variables import ATOMS, is_user_class, module_variable
from teson.launch.tensor.sharded_tensor import ShardedTensor

from . import constants, kinds, memory, set_layout
from .originals import Original, Originals, Role, address_of, is_array, parts_of

_PROTOCOL = 4
_BY_PICKLE = frozenset({*ATOMS, tuple})
_NUMBERS_MIN = 32  # So long a list of numbers is pickled at once, without a call for each number.
Id = tuple[Any, ...]
# A record has an object's id, its attributes, its contents, and which of those have changed.
Record = tuple[Id, Any, Any, Any]


class Unsavable(Exception):
    """The graph has an object that a restarted worker could not make. The message is its class."""

    def __init__(self, value: object) -> None:
        super().__init__((value if type(value) is type else type(value)).__qualname__)
        self.value = value


class Written(NamedTuple):
    """Stands for a value whose persistent id is given."""

    id: Id


def is_own_function(value: object) -> bool:
    return type(value) is types.FunctionType and is_user_file(value.__code__.co_filename)


class GraphWriter(pickle.Pickler):
    """Writes one graph. The objects must not change until the result has been stored."""

    def __init__(self, originals: Originals, file: io.BytesIO | None = None) -> None:
        self._file = file or io.BytesIO()
        super().__init__(self._file, _PROTOCOL)
        self._originals = originals
        self._may_create: Callable[[Any], bool] = functools.cache(originals.may_create)
        self._ids: dict[int, tuple[Id, object]] = {}  # Holding an object keeps its id unique.
        self._pending: list[tuple[Id, object]] = []  # the objects whose records are to follow
        self._enters_originals = True
        self._arrays: list[Any] = []
        self._sharded: list[ShardedTensor] = []
        self.inside: set[int] = set()  # the ids of the objects whose contents the graph has

    def write(self, root: object) -> None:
        """Writes a value, then lists of records, and at last an empty list. Raises Unsavable."""
        try:
            self.dump(root)
            while pending := self._pending:
                self._pending = []
                self.dump([self._record(*each) for each in pending])
            self.dump([])
        except RecursionError:
            raise Unsavable(root) from None

    def result(self) -> StateDict:
        """Returns what a checkpoint stores. Its tensors are views of the graph's."""
        blocks = memory.save(self._arrays, self._originals)
        return {"pickle": self._file.getvalue(), "memory": blocks, "sharded": self._sharded}

    def persistent_id(self, value: Any) -> Id | None:
        cls = type(value)
        if cls in _BY_PICKLE:
            return None
        if cls is Written:
            return value.id  # type: ignore[no-any-return]
        if known := self._ids.get(id(value)):
            return known[0]
        original = self._originals.of(value)
        if not original and self._is_left_to_pickle(value):
            self.inside.add(id(value))
            return None
        return self._identify(value, original)

    def _is_left_to_pickle(self, value: Any) -> bool:
        if type(value) is list:
            return len(value) < _NUMBERS_MIN or bool(set(map(type, value)) - {int, float})
        return type(value) is dict

    def _identify(self, value: Any, original: Original | None) -> Id:
        """Gives an object its persistent id, and sees to it that its record follows."""
        tag, *arguments = self._describe(value, original)
        found = tag, len(self._ids), *arguments
        self._ids[id(value)] = found, value
        if tag == "object" and (self._enters_originals or not original):
            # A dict or a set needs the hash of such an object as soon as it is loaded.
            cls: Any = type(value)
            has_own_hash = cls.__hash__ not in (None, object.__hash__)
            if has_own_hash and (not original or original.name != ()):
                return "filled", self._record(found, value)
            self._pending.append((found, value))
        return found

    def _describe(self, value: Any, original: Original | None) -> Id:
        """Returns an object's persistent id, without its number."""
        cls = type(value)
        if original and original.role == Role.OPAQUE:
            is_local = "<locals>" in getattr(value, "__qualname__", "") if is_code(value) else True
            named = None if is_local else _describe_immutable(value)
            return (*named, original.name) if named else ("opaque", original.name)
        if issubclass(cls, (set, frozenset)) and not set_layout.can_restore(value):
            raise Unsavable(value)
        self.inside.add(id(value))
        if is_array(value) or cls is ShardedTensor:
            return self._describe_array(value, original)
        if original:
            is_made = original.role == Role.FILLED and self._may_create(cls)
            class_name = _name_of(cls) if is_made else None
            return "object", class_name, kinds.variant_of(value), original.name
        if cls is list:
            return "constant", pickle.dumps(value, _PROTOCOL)
        if found := _describe_immutable(value):
            return found
        if not self._may_create(cls):
            raise Unsavable(value)
        return "object", _needed_name_of(cls), kinds.variant_of(value), None

    def _describe_array(self, array: Any, original: Original | None) -> Id:
        name = original.name if original else None
        if type(array) is ShardedTensor:
            weights = self._originals.weights().items()
            for key, weight in (each for each in weights if memory_of(each[1]) == memory_of(array)):
                if memory.geometry_of(weight) != memory.geometry_of(array):
                    raise Unsavable(array)
                return "weight", key
            self._sharded.append(array)
            return "sharded", len(self._sharded) - 1, name
        if type(array) is torch.nn.Parameter and not original:  # No optimizer would know it.
            raise Unsavable(array)
        self._arrays.append(array)
        has_moved = bool(original and original.address != address_of(array))
        is_trained = type(array) is not numpy.ndarray and array.requires_grad and array.is_leaf
        geometry = tuple(memory.geometry_of(array))
        return "array", len(self._arrays) - 1, geometry, is_trained, name, has_moved

    def _record(self, found: Id, value: Any) -> Record:
        return found, *parts_of(value), None


def is_code(value: object) -> bool:
    return type(value) is types.FunctionType or issubclass(type(value), type)


def _name_of(cls: type) -> str | None:
    """Returns None if no name leads to the class, as when a function has defined it."""
    if cls in kinds.STANDARD_NAMES:
        return kinds.STANDARD_NAMES[cls]
    with contextlib.suppress(TypeError, ImportError):
        if names.find_class(name := names.name_of(cls)) is cls:
            return name
    return None


def _needed_name_of(cls: type) -> str:
    if name := _name_of(cls):
        return name
    raise Unsavable(cls)


def _describe_immutable(value: Any) -> Id | None:
    """Returns the persistent id of an object that is made from its parts, if it is one.

    Parts that may lead back to the object go in a tuple, since a list would still be empty."""
    cls = type(value)
    if constants.is_constant(value):
        try:
            return "constant", constants.dumps(value)
        except pickle.PicklingError:
            raise Unsavable(value) from None
    if issubclass(cls, ProcessRole):
        return "constant", pickle.dumps(copy.copy(value), _PROTOCOL)
    if issubclass(cls, enum.Enum):
        return "enum", _needed_name_of(cls), value.value
    if issubclass(cls, tuple) and hasattr(cls, "_fields"):
        return "namedtuple", _needed_name_of(cls), tuple(value)
    if cls.__module__ == "torch.return_types":
        return "result", cls.__name__, tuple(value)
    if cls is frozenset:
        return "frozenset", list(value), *set_layout.layout_of(value)
    if cls in codec.FROZEN_DICTS:
        return "frozendict", tuple(value.items())
    if cls is numpy.ndarray and value.dtype == object:
        return "objects", value.shape, tuple(value.flat)
    if cls is torch.Tensor and value.layout == torch.sparse_coo:
        merged = value.detach().coalesce()
        return "sparse", merged.indices(), merged.values(), tuple(value.shape)
    if cls is functools.partial:
        return "partial", value.func, value.args, value.keywords
    if cls is types.MethodType and is_own_function(value.__func__):
        if getattr(type(value.__self__), value.__name__, None) is value.__func__:
            return "method", value.__self__, value.__name__
    if is_own_function(value) and module_variable(value.__module__, value.__name__) is value:
        return "function", names.name_of(value)
    if issubclass(cls, type) and (value in kinds.STANDARD_NAMES or is_user_class(value)):
        return "class", _needed_name_of(value)
    return None
