"""The objects that a restarted worker makes for itself, by names that all workers share."""

from __future__ import annotations

import collections
import dataclasses
import enum
import pathlib
import weakref
from collections.abc import Callable, Hashable, Iterable, Iterator
from typing import Any

import numpy
import torch

from teson.common.encoding.codec import FROZEN_DICTS
from teson.launch import compat
from teson.launch.state.holders import MEMBERS_MAX, is_declared_class
from teson.launch.state.registry import StateRegistry
from teson.launch.state.variables import ATOMS, is_user_class
from teson.launch.tensor.elements import is_ordinary
from teson.launch.tensor.sharded_tensor import ShardedTensor

from . import kinds
from .constants import is_constant
from .kinds import Table

# A name has the steps that lead from a root to an object. A step is ".attribute", "[key]", or
# "#position" for a key or an element of a set. Other objects' names begin with "@".
Name = tuple[Any, ...]
KEPT_OTHERWISE = (
    torch.nn.Module,
    torch.optim.Optimizer,
    torch.optim.lr_scheduler.LRScheduler,
    torch.utils.data.DataLoader,
)


class Role(enum.Enum):
    OPAQUE = enum.auto()
    FILLED = enum.auto()  # It has a Kind.
    STATEFUL = enum.auto()  # Its `state_dict` is saved.
    ARRAY = enum.auto()


@dataclasses.dataclass
class Original:
    """For an actor, the last four fields say what the constructor has left."""

    name: Name
    role: Role
    get: Callable[[], Any]  # returns None once the object has been freed
    is_in_bulk: bool = False  # whether it lies in a long container, such as a data set
    attributes: Table = dataclasses.field(default_factory=dict)
    contents: Any = None
    address: int = 0  # of an array
    digest: int | None = None  # of an array's elements


def step_of(key: Hashable, position: int = 0) -> str:
    """Returns the step to a dict's entry."""
    parts = key if type(key) is tuple else (key,)
    is_data = all(type(part) in ATOMS or isinstance(part, enum.Enum) for part in parts)
    return f"[{key!r}]" if is_data else f"[#{position}]"


def is_array(value: Any) -> bool:
    """Whether a value is a view of plain memory."""
    if type(value) is numpy.ndarray:
        return not value.dtype.hasobject
    return is_ordinary(value) and not (value.is_conj() or value.is_neg())


def address_of(array: Any) -> int:
    return int(array.ctypes.data if type(array) is numpy.ndarray else array.data_ptr())


def members_of(value: Any, attributes: Table, contents: Any) -> Iterator[tuple[str, Any]]:
    """Yields the step to each attribute and entry that is no number or string, and its value."""
    for name, item in attributes.items():
        if type(item) not in ATOMS:
            yield f".{name}", item
    if type(contents) is dict:
        for position, (key, item) in enumerate(contents.items()):
            if type(key) not in ATOMS:
                yield f"#{position}", key
            if type(item) not in ATOMS:
                yield step_of(key, position), item
    elif not isinstance(value, kinds.GENERATORS) and not set(map(type, contents)).issubset(ATOMS):
        form = "#{}" if isinstance(value, (set, frozenset)) else "[{}]"
        for position, item in enumerate(contents):
            if type(item) not in ATOMS:
                yield form.format(position), item


def parts_of(value: Any) -> tuple[Table, Any]:
    """Returns the attributes and the contents of any object that leads to others."""
    if issubclass(type(value), (tuple, frozenset)):
        return {}, list(value)
    if type(value) in FROZEN_DICTS:
        return {}, dict(value)
    kind = kinds.kind_of(type(value))
    return kinds.attributes_of(value), kind.read(value) if kind else []


def reference_to(value: object) -> Callable[[], Any]:
    """A strong reference would keep a dropped tensor in memory, or a loader's pass open."""
    try:
        return weakref.ref(value)
    except TypeError:
        return lambda: value


def is_value(value: object) -> bool:
    """Whether an object has no identity to restore.

    A worker on another host keeps its own devices and paths, so those have one."""
    if type(value) in (torch.device, pathlib.PosixPath):
        return False
    return _is_frozen(value) or issubclass(type(value), enum.Enum) or is_constant(value)


def _is_frozen(value: object) -> bool:
    return issubclass(type(value), (tuple, frozenset)) or type(value) in FROZEN_DICTS


def role_of(value: Any) -> Role:
    cls = type(value)
    if is_array(value) or cls is ShardedTensor:
        is_fixed = cls is numpy.ndarray and not value.flags.writeable
        return Role.OPAQUE if is_fixed else Role.ARRAY
    is_data = cls is not object and kinds.kind_of(cls) and kinds.is_own_data(cls)
    return Role.FILLED if is_data and not issubclass(cls, KEPT_OTHERWISE) else Role.OPAQUE


class Originals:
    """The originals of one worker. A subclass says from which roots they are found."""

    def __init__(self, registry: StateRegistry) -> None:
        self._registry = registry
        self.by_name: dict[Name, Original] = {}
        self._by_id: dict[int, Original] = {}
        self.classes: set[type] = set()

    def weights(self) -> dict[str, torch.Tensor]:
        return {name: tensor for tensor, name in self._registry.tensors().items()}

    def of(self, value: object) -> Original | None:
        original = self._by_id.get(id(value))
        return original if original and original.get() is value else None

    def named(self, name: Name) -> Original | None:
        return self.by_name.get(name)

    def arrays(self) -> Iterable[Original]:
        """Returns the originals in whose memory a saved array may lie."""
        return (each for each in self.by_name.values() if each.address)

    def may_create(self, cls: Any) -> bool:
        """Whether a load may make an instance with any attributes. This is the allow-list."""
        if not kinds.kind_of(cls) or issubclass(cls, KEPT_OTHERWISE):
            return False
        if cls in kinds.STANDARD_NAMES or hasattr(cls, "__del__"):
            return cls in kinds.STANDARD_NAMES and cls is not object
        if kinds.is_own_data(cls):
            return True
        foreign = [base for base in cls.__mro__ if not is_user_class(base)]
        is_known = is_user_class(cls) or kinds.is_record(cls) or cls in self.classes
        is_resource = is_declared_class(cls, compat.NOT_WATCHED) and not kinds.is_record(cls)
        is_code = cls.__module__.startswith("teson.") or any("__call__" in vars(x) for x in foreign)
        return is_known and not (is_resource or is_code)

    def _add(self, value: Any, name: Name, role: Role) -> Original:
        original = Original(name, role, reference_to(value))
        self.by_name[name] = self._by_id[id(value)] = original
        self.classes.add(type(value))
        if is_array(value):
            original.address = address_of(value)
        return original

    def _walk(self, name: Name, root: object) -> Iterator[tuple[Original, Table, Any]]:
        """Adds the objects below `root`, and yields each new one that has attributes or contents.

        It goes breadth first. Positions in sets differ between processes, and so come last."""
        pending = collections.deque[tuple[Name, Any, bool]]([(name, root, False)])
        by_position: list[tuple[Name, Any, bool]] = []
        entered = set()
        while pending or by_position:
            name, value, is_in_bulk = pending.popleft() if pending else by_position.pop()
            if is_value(value):
                attributes, contents = parts_of(value) if _is_frozen(value) else ({}, [])
            else:
                known = Originals.of(self, value)
                original = known or self._add(value, name, self._role_of(value))
                if original.role in (Role.OPAQUE, Role.ARRAY) or id(value) in entered:
                    continue
                entered.add(id(value))
                attributes, contents = parts_of(value)
                if not known:
                    original.is_in_bulk = is_in_bulk
                    yield original, attributes, contents
            is_in_bulk |= len(contents) > MEMBERS_MAX
            for step, item in members_of(value, attributes, contents):
                waiting = by_position if step.startswith("#") else pending
                waiting.append(((*name, step), item, is_in_bulk))

    def _role_of(self, value: object) -> Role:
        return role_of(value)
