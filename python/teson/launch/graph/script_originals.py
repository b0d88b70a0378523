"""The objects that a launched script makes before its loop."""

from __future__ import annotations

import collections
import enum
import functools
import pathlib
import sys
import types
import weakref
from collections.abc import Callable, Iterator
from typing import Any

import torch

from teson.launch.state.census import Census
from teson.launch.state.holders import Holder
from teson.launch.state.packing import is_record
from teson.launch.state.registry import StateRegistry
from teson.launch.state.values import leaves_of

from . import kinds
from .kept_data import data_of
from .originals import (
    Name,
    Original,
    Originals,
    Role,
    address_of,
    is_array,
    is_value,
    reference_to,
    role_of,
)

_CHECKED_MAX = 256  # So many containers are checked for their last reference in one iteration.


def is_in_census(original: Original) -> bool:
    return original.name[:1] == ("@",)


class ScriptOriginals(Originals):
    """Names the objects in kept data by their first places, and all others by their census paths.

    A census path is valid only while the script leaves its entries alone. A *noted* name stays
    valid when the object moves, and also reaches the later entries of a long container."""

    def __init__(self, census: Census, registry: StateRegistry) -> None:
        super().__init__(registry)
        self._census = census
        # For each kept object's name: the object, and how often its data has been noted.
        self._noted: dict[str, tuple[Callable[[], Any], int]] = {}
        self._weights: set[int] = set()  # the ids of the kept tensors, during `note`
        self._held = collections.deque[Original]()  # the originals that allow no weak reference

    def note(self, only_new: bool) -> None:
        """Names what is new in the kept data, as a loop begins. `only_new` skips known roots.

        The names have the count of these calls. So an object that an earlier loop has made never
        gets the name of the object that a restarted worker has in its place."""
        objects = self._registry.objects
        for name, (get, _) in list(self._noted.items()):
            if name not in objects or get() is not objects[name]:
                del self._noted[name]
                self._forget([each for each in self.by_name.values() if each.name[0] == name])
        names = [name for name in objects if not (only_new and name in self._noted)]
        self._weights = set(map(id, self._registry.tensors())) if names else set()
        for name in names:
            _, count = self._noted.get(name, (None, 0))
            self._noted[name] = reference_to(objects[name]), count + 1
            for path, root in data_of(objects[name]).items():
                for original, _, _ in self._walk((name, count, *path), root):
                    if type(original.get) is not weakref.ref:
                        self._held.append(original)

    def release_unused(self) -> None:
        """Lets go of lists and dicts that the script has dropped, since they may hold tensors."""
        for _ in range(min(len(self._held), _CHECKED_MAX)):
            original = self._held.popleft()
            if sys.getrefcount(original.get()) <= 2:  # that of `get`, and the argument
                self._forget([original])
            elif self.by_name.get(original.name) is original:
                self._held.append(original)

    def _forget(self, originals: list[Original]) -> None:
        for original in originals:
            if self.by_name.get(original.name) is original:
                del self.by_name[original.name]
            if self._by_id.get(id(original.get())) is original:
                del self._by_id[id(original.get())]

    def _role_of(self, value: object) -> Role:
        return Role.OPAQUE if id(value) in self._weights else role_of(value)

    def of(self, value: object) -> Original | None:
        if type(value) in (torch.device, pathlib.PosixPath):
            return None
        noted = super().of(value)
        if noted and type(value) not in (types.MethodType, functools.partial):  # These have parts.
            return noted
        holder = self._census.holders.get(id(value))
        if not holder or (is_value(value) and not issubclass(type(value), enum.Enum)):
            return None
        return self._at_path(holder) if self._is_shared(holder) else None

    def named(self, name: Name) -> Original | None:
        if name[0] != "@":
            return super().named(name)
        try:
            return self._at_path(self._census.find(name[1:]))
        except KeyError:
            return None

    def arrays(self) -> Iterator[Original]:
        yield from super().arrays()
        for holder in self._census.holders.values():
            if is_array(holder.value) and self._is_shared(holder):
                yield self._at_path(holder)

    def may_create(self, cls: Any) -> bool:
        return super().may_create(cls) or bool(kinds.kind_of(cls) and is_record(self._census, cls))

    def _at_path(self, holder: Holder) -> Original:
        value = holder.value
        is_weight = (
            issubclass(type(value), torch.Tensor) and value in self._registry.index_of_round().names
        )
        return Original(
            name=("@", *holder.path()),
            role=Role.OPAQUE if is_weight else role_of(value),
            get=functools.partial(getattr, holder, "value"),
            address=address_of(value) if is_array(value) else 0,
        )

    def _is_shared(self, holder: Holder) -> bool:
        """Whether a restarted worker has the object at its path. Kept data has the noted names."""
        for parent, _ in holder.lineage():
            noted = super().of(parent.value)
            if noted and noted.role == Role.FILLED:
                return False
            if parent.is_namespace or role_of(parent.value) != Role.FILLED:
                break
        return holder.is_original() and not leaves_of(holder.path())
