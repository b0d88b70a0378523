"""The objects that an actor has once its constructor has run, by names that all workers share."""

from __future__ import annotations

import collections
import dataclasses
import enum
import pathlib
import weakref
from collections.abc import Hashable, Iterator
from typing import Any, Callable

import numpy
import torch

from teson.launch.data.loaders import LoaderPass
from teson.launch.state.census import Census
from teson.launch.state.holders import MEMBERS_MAX
from teson.launch.state.registry import StateRegistry
from teson.launch.state.values import digest, is_ordinary
from teson.launch.state.variables import ATOMS
from teson.launch.tensor.sharded_tensor import ShardedTensor

from . import kinds
from .constants import is_constant
from .kinds import Table

# A name has the steps that lead from the actor to an object. A step is ".attribute", "[key]", or
# "#position" for a key or an element of a set. Other objects' names begin with "@".
Name = tuple[str, ...]
KEPT_OTHERWISE = (
    torch.nn.Module,
    torch.optim.Optimizer,
    torch.optim.lr_scheduler.LRScheduler,
    torch.utils.data.DataLoader,
)


@dataclasses.dataclass(eq=False)
class Changed:
    """Stands for a constructor's value that a call of an earlier job has changed."""

    first: object = None


class Role(enum.Enum):
    OPAQUE = enum.auto()
    FILLED = enum.auto()  # It has a Kind.
    STATEFUL = enum.auto()  # Its `state_dict` is saved.
    ARRAY = enum.auto()


@dataclasses.dataclass
class Original:
    """The last four fields say what the constructor has left, and so what calls have changed."""

    name: Name
    role: Role
    get: Callable[[], Any]  # returns None once the object has been freed
    is_in_bulk: bool = False  # whether it lies in a long container, such as a data set
    attributes: Table = dataclasses.field(default_factory=dict)
    contents: Any = None
    address: int = 0  # of an array
    digest: int | None = None  # of an array's elements


def text_of(name: Name) -> str:
    return ".".join(name[1:]) if name[:1] == ("@",) else "self" + "".join(name)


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
    kind = kinds.kind_of(type(value))
    return kinds.attributes_of(value), kind.read(value) if kind else []


def _reference(value: object) -> Callable[[], Any]:
    """A strong reference would keep a dropped tensor in memory, or a loader's pass open."""
    try:
        return weakref.ref(value)
    except TypeError:
        return lambda: value


class Originals:
    """Make this as the actor's loop begins, after the census and before any call or load."""

    def __init__(self, actor: object, registry: StateRegistry, census: Census) -> None:
        self.actor = actor
        self.by_name: dict[Name, Original] = {}
        self._by_id: dict[int, Original] = {}
        self.classes: set[type] = set()
        self.weights = {name: tensor for tensor, name in registry.tensors().items()}
        self._kept = set(map(id, registry.objects.values()))
        for name, tensor in self.weights.items():
            self._add(tensor, ("@", name), Role.OPAQUE)
        self._walk()
        # A call may refer to any other object that the program has made, such as a model's layer.
        for holder in census.holders.values():
            if not self.of(holder.value) and not _is_immutable(holder.value):
                path = holder.path()
                if all(type(key) in ATOMS for key in path):
                    self._add(holder.value, ("@", *map(repr, path)), Role.OPAQUE)

    def of(self, value: object) -> Original | None:
        original = self._by_id.get(id(value))
        return original if original and original.get() is value else None

    def follow(self, name: Name) -> object:
        """Returns the object to which these steps lead now, or None."""
        value = self.actor
        for step in name:
            value = dict(members_of(value, *parts_of(value))).get(step)
        return value

    def _add(self, value: Any, name: Name, role: Role) -> Original:
        original = Original(name, role, _reference(value))
        self.by_name[name] = self._by_id[id(value)] = original
        self.classes.add(type(value))
        if is_array(value):
            original.address = address_of(value)
            original.digest = digest(value) if role == Role.ARRAY else None
        return original

    def _walk(self) -> None:
        """Goes breadth first. Positions in sets differ between processes, and so come last."""
        pending = collections.deque[tuple[Name, Any, bool]]([((), self.actor, False)])
        by_position: list[tuple[Name, Any, bool]] = []
        while pending or by_position:
            name, value, is_in_bulk = pending.popleft() if pending else by_position.pop()
            if self.of(value):
                continue
            if _is_immutable(value):
                attributes: Table = {}
                contents = list(value) if isinstance(value, (tuple, frozenset)) else []
            else:
                original = self._add(value, name, self._role_of(value))
                if original.role in (Role.OPAQUE, Role.ARRAY):
                    continue
                original.is_in_bulk = is_in_bulk
                attributes, contents = parts_of(value)
                original.attributes = _without_passes(attributes)
                original.contents = _without_passes(contents)
            is_in_bulk |= len(contents) > MEMBERS_MAX
            for step, item in members_of(value, attributes, contents):
                waiting = by_position if step.startswith("#") else pending
                waiting.append(((*name, step), item, is_in_bulk))

    def _role_of(self, value: Any) -> Role:
        cls = type(value)
        if value is self.actor:
            return Role.FILLED
        if id(value) in self._kept or issubclass(cls, KEPT_OTHERWISE):
            return Role.OPAQUE
        if is_array(value) or cls is ShardedTensor:
            is_fixed = cls is numpy.ndarray and not value.flags.writeable
            return Role.OPAQUE if is_fixed else Role.ARRAY
        if hasattr(cls, "state_dict") and hasattr(cls, "load_state_dict"):
            return Role.STATEFUL
        is_filled = cls is not object and kinds.kind_of(cls) and kinds.is_own_data(cls)
        return Role.FILLED if is_filled else Role.OPAQUE


def _without_passes(entries: Any) -> Any:
    """A reference to a loader's pass would keep that pass open, and a restart would reopen it."""
    values = entries.values() if type(entries) is dict else entries
    if LoaderPass not in set(map(type, values)):
        return entries
    kept = [Changed() if type(each) is LoaderPass else each for each in values]
    return dict(zip(entries, kept)) if type(entries) is dict else kept


def _is_immutable(value: object) -> bool:
    """An actor that resumes on another host keeps its constructor's devices and paths."""
    if type(value) in (torch.device, pathlib.PosixPath):
        return False
    return issubclass(type(value), (tuple, frozenset, enum.Enum)) or is_constant(value)
