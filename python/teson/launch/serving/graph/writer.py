"""Pickles an actor's object graph. reader.py describes the persistent ids."""

from __future__ import annotations

import copy
import enum
import functools
import io
import os
import pickle
import types
from typing import Any, NamedTuple

import numpy
import torch

from teson.common.encoding import names
from teson.launch import ProcessRole, StateDict, compat
from teson.launch.data.loaders import LoaderPass
from teson.launch.data.tape import TapedIterator
from teson.launch.runtime.call_site import is_user_file
from teson.launch.state import secrets
from teson.launch.state.holders import is_declared_class, is_unwatched
from teson.launch.state.values import memory_of
from teson.launch.state.variables import ATOMS, is_user_class, module_variable
from teson.launch.tensor.sharded_tensor import ShardedTensor

from . import constants, kinds, memory, set_layout
from .kinds import Table
from .originals import (
    KEPT_OTHERWISE,
    Name,
    Original,
    Originals,
    Role,
    address_of,
    is_array,
    members_of,
    parts_of,
    text_of,
)

_PROTOCOL = 4
_BY_PICKLE = frozenset({*ATOMS, tuple})
_NUMBERS_MIN = 32  # So long a list of numbers is pickled at once, without a call for each number.
Id = tuple[Any, ...]


class Unsavable(Exception):
    """The graph has an object that a restarted worker could not make. The message is its class."""

    def __init__(self, value: object) -> None:
        super().__init__((value if type(value) is type else type(value)).__qualname__)


class _Written(NamedTuple):
    """Stands for a value whose persistent id is given."""

    id: Id


def may_create(cls: Any, originals: Originals) -> bool:
    """Whether a load may make an instance, and give it any attributes. This is the allow-list."""
    if not kinds.kind_of(cls) or issubclass(cls, KEPT_OTHERWISE):
        return False
    foreign = [base for base in cls.__mro__ if not is_user_class(base)]
    if cls in kinds.STANDARD_NAMES or hasattr(cls, "__del__"):
        return cls in kinds.STANDARD_NAMES and cls is not object
    if kinds.is_own_data(cls):
        return True
    is_known = is_user_class(cls) or kinds.is_record(cls) or cls in originals.classes
    is_resource = is_declared_class(cls, compat.NOT_WATCHED) and not kinds.is_record(cls)
    is_code = cls.__module__.startswith("teson.") or any("__call__" in vars(x) for x in foreign)
    return is_known and not (is_resource or is_code)


def is_resource(value: object, originals: Originals) -> bool:
    """Whether a call has made a client, a logger or the like, which each process makes for itself.

    An original's attribute may hold one. A restart gives that attribute the constructor's value."""
    cls = type(value)
    if cls in ATOMS or originals.of(value) or issubclass(cls, (TapedIterator, ProcessRole)):
        return False
    return is_unwatched(value) and not may_create(cls, originals)


def is_own_function(value: object) -> bool:
    return type(value) is types.FunctionType and is_user_file(value.__code__.co_filename)


class GraphWriter(pickle.Pickler):
    """Writes one graph. The objects must not change until the result has been stored."""

    def __init__(self, originals: Originals) -> None:
        self._file = io.BytesIO()
        super().__init__(self._file, _PROTOCOL)
        self._originals = originals
        self._creatable: dict[type, bool] = {}
        self._variables: dict[str, str] = {}
        self._ids: dict[int, tuple[Id, object]] = {}  # Holding an object keeps its id unique.
        self._pending: list[tuple[Id, object]] = []  # the objects whose records are to follow
        self._enters_originals = False
        self._arrays: list[Any] = []
        self._sharded: list[ShardedTensor] = []
        self.inside: set[int] = set()  # the ids of the objects whose contents the graph has
        self.tokens: list[str] = []  # the attributes that are left out, as a server's tokens

    def write_actor(self) -> None:
        """Raises Unsavable."""
        self._enters_originals = True
        self._variables = secrets.secret_variables()
        self.check(self._originals.actor)

    def check(self, value: object) -> None:
        """Raises Unsavable for a value, at a cost that does not grow with the originals.

        It writes the value, then lists of records, and at last an empty list."""
        try:
            self.dump(value)
            while pending := self._pending:
                self._pending = []
                self.dump([self._record(*each) for each in pending])
            self.dump([])
        except RecursionError:
            raise Unsavable(value) from None

    def result(self) -> StateDict:
        """Returns what a checkpoint stores. Its tensors are views of the graph's."""
        blocks = memory.save(self._arrays, self._originals)
        return {"pickle": self._file.getvalue(), "memory": blocks, "sharded": self._sharded}

    def persistent_id(self, value: Any) -> Id | None:
        cls: Any = type(value)
        if cls in _BY_PICKLE:
            return None
        if cls is _Written:
            return value.id  # type: ignore[no-any-return]
        if known := self._ids.get(id(value)):
            return known[0]
        original = self._originals.of(value)
        if not original and cls in (list, dict):
            self.inside.add(id(value))
            if cls is dict or len(value) < _NUMBERS_MIN or set(map(type, value)) - {int, float}:
                return None
        found = self._describe(value, original)
        found = found[0], len(self._ids), *found[1:]
        self._ids[id(value)] = found, value
        if found[0] == "object" and (self._enters_originals or not original):
            # A dict or a set needs the hash of such an object as soon as it is loaded.
            if cls.__hash__ not in (None, object.__hash__) and value is not self._originals.actor:
                return "filled", self._record(found, value)
            self._pending.append((found, value))
        return found

    def _may_create(self, cls: type) -> bool:
        if cls not in self._creatable:
            self._creatable[cls] = may_create(cls, self._originals)
        return self._creatable[cls]

    def _describe(self, value: Any, original: Original | None) -> Id:
        """Returns an object's persistent id, without its number."""
        cls = type(value)
        if issubclass(cls, TapedIterator):
            return "iterator", self._place_of(value, original)
        if original and original.role == Role.OPAQUE:
            is_local = "<locals>" in getattr(value, "__qualname__", "") if _is_code(value) else True
            named = None if is_local else _describe_immutable(value)
            return (*named, original.name) if named else ("opaque", original.name)
        self.inside.add(id(value))
        if is_array(value) or cls is ShardedTensor:
            return self._describe_array(value, original)
        if original:
            is_made = original.role == Role.FILLED and self._may_create(cls)
            class_name = _name_of(cls) if is_made and "<locals>" not in cls.__qualname__ else None
            return "object", class_name, kinds.variant_of(value), original.name
        if cls is list:
            return "constant", pickle.dumps(value, _PROTOCOL)
        if found := _describe_immutable(value):
            return found
        if not self._may_create(cls):
            raise Unsavable(value)
        return "object", _name_of(cls), kinds.variant_of(value), None

    def _describe_array(self, array: Any, original: Original | None) -> Id:
        name = original.name if original else None
        if type(array) is ShardedTensor:
            weights = self._originals.weights.items()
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

    def _place_of(self, iterator: object, original: Original | None) -> Name:
        """data/sources.py restores an iterator only in a place that the constructor has made."""
        if original and self._originals.follow(original.name) is iterator:
            return original.name
        for holder in self._originals.by_name.values() if type(iterator) is LoaderPass else ():
            if holder.role == Role.FILLED and (container := holder.get()) is not None:
                attributes, contents = parts_of(container)
                attributes = {key: attributes.get(key) for key in holder.attributes}
                for step, item in members_of(container, attributes, contents):
                    if item is iterator and self._originals.follow(holder.name) is container:
                        return *holder.name, step
        raise Unsavable(iterator)

    def _record(self, found: Id, value: Any) -> tuple[Any, ...]:
        """Returns an object's id, attributes and contents, and which of those calls changed."""
        original = self._originals.of(value)
        if original and original.role == Role.STATEFUL:
            return found, None, value.state_dict(), None
        attributes, contents = parts_of(value)
        changed = None
        if original:
            changed_attributes = _changed(original.attributes, attributes)
            changed = changed_attributes, _changed(original.contents, contents)
            for key in changed_attributes:
                if is_resource(attributes.get(key), self._originals):
                    attributes[key] = _Written(("absent",))
            if not original.is_in_bulk:
                self._leave_out_secrets(original, attributes, changed[0], is_attributes=True)
            if not original.is_in_bulk and type(contents) is dict:
                self._leave_out_secrets(original, contents, changed[1], is_attributes=False)
        for key, item in attributes.items():
            if type(item) in (str, bytes):
                attributes[key] = self._with_variables(item)
        return found, attributes, contents, changed

    def _leave_out_secrets(
        self, original: Original, entries: Table, changed: Any, is_attributes: bool
    ) -> None:
        """A restarted worker keeps the secret that its own constructor has got."""
        changed = set(changed)
        for key, item in entries.items():
            if type(item) not in (str, bytes) or (key in changed and not is_attributes):
                continue
            is_token = secrets.is_from_server(item)
            if is_token or (key not in changed and self._with_variables(item) is not item):
                entries[key] = _Written(("absent",))
            if is_token and key in changed:
                self.tokens.append(text_of((*original.name, f".{key}")))

    def _with_variables(self, text: str | bytes) -> object:
        decoded = os.fsdecode(text)
        for name, value in self._variables.items():
            if value in decoded:
                return _Written(("environment", name, decoded.split(value), type(text) is bytes))
        return text


def _is_code(value: object) -> bool:
    return type(value) is types.FunctionType or issubclass(type(value), type)


def _changed(first: Any, present: Any) -> Any:
    """Returns the keys at which two dicts differ, or else whether two lists differ."""
    if type(present) is not dict:
        return type(first) is not list or not constants.are_same(tuple(first), tuple(present))
    keys = [key for key in first if key not in present]
    return keys + [
        key
        for key, item in present.items()
        if key not in first or not constants.are_same(first[key], item)
    ]


def _name_of(cls: type) -> str:
    try:
        return kinds.STANDARD_NAMES.get(cls) or names.name_of(cls)
    except TypeError:  # It is defined within a function.
        raise Unsavable(cls) from None


def _describe_immutable(value: Any) -> Id | None:
    """Returns the persistent id of an object that is made from its parts, if it is one."""
    cls = type(value)
    if constants.is_constant(value):
        try:
            return "constant", constants.dumps(value)
        except pickle.PicklingError:
            raise Unsavable(value) from None
    if issubclass(cls, ProcessRole):
        return "constant", pickle.dumps(copy.copy(value), _PROTOCOL)
    if issubclass(cls, enum.Enum):
        return "enum", _name_of(cls), value.value
    if issubclass(cls, tuple) and hasattr(cls, "_fields"):
        return "namedtuple", _name_of(cls), tuple(value)
    if cls.__module__ == "torch.return_types":
        return "result", cls.__name__, tuple(value)
    if cls is frozenset:
        return "frozenset", list(value), *set_layout.layout_of(value)
    if cls is numpy.ndarray and value.dtype == object:
        return "objects", value.shape, list(value.flat)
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
        return "class", _name_of(value)
    return None
