"""The objects that an actor has once its constructor has run."""

from __future__ import annotations

import dataclasses
from typing import Any

from teson.launch.data.loaders import LoaderPass
from teson.launch.graph.originals import (
    KEPT_OTHERWISE,
    Name,
    Original,
    Originals,
    Role,
    is_array,
    is_value,
    members_of,
    parts_of,
    role_of,
)
from teson.launch.state.census import Census
from teson.launch.state.registry import StateRegistry
from teson.launch.state.values import digest
from teson.launch.state.variables import ATOMS


@dataclasses.dataclass(eq=False)
class Changed:
    """Stands for a constructor's value that a call of an earlier job has changed."""

    first: object = None


def text_of(name: Name) -> str:
    return ".".join(name[1:]) if name[:1] == ("@",) else "self" + "".join(name)


class ActorOriginals(Originals):
    """Make this as the actor's loop begins, after the census and before any call or load."""

    def __init__(self, actor: object, registry: StateRegistry, census: Census) -> None:
        super().__init__(registry)
        self.actor = actor
        self._census = census
        self._kept = set(map(id, registry.objects.values()))
        for name, tensor in self.weights().items():
            self._add(tensor, ("@", name), Role.OPAQUE)
        for original, attributes, contents in self._walk((), actor):
            original.attributes = _without_passes(attributes)
            original.contents = _without_passes(contents)
        # A call may refer to any other object that the program has made, such as a model's layer.
        for holder in census.holders.values():
            if not self.of(holder.value) and not is_value(holder.value):
                path = holder.path()
                if all(type(key) in ATOMS for key in path):
                    self._add(holder.value, ("@", *map(repr, path)), Role.OPAQUE)

    def reachable_data(self) -> list[object]:
        """Returns the constructor's data that any code can still reach, as through a closure."""
        data = (each.get() for each in self.by_name.values() if each.role != Role.OPAQUE)
        return [each for each in data if each is not None and id(each) in self._census.holders]

    def follow(self, name: Name) -> object:
        """Returns the object to which these steps lead now, or None."""
        value = self.actor
        for step in name:
            value = dict(members_of(value, *parts_of(value))).get(step)
        return value

    def _add(self, value: Any, name: Name, role: Role) -> Original:
        original = super()._add(value, name, role)
        if role == Role.ARRAY and is_array(value):
            original.digest = digest(value)
        return original

    def _role_of(self, value: object) -> Role:
        cls = type(value)
        if value is self.actor:
            return Role.FILLED
        if id(value) in self._kept or issubclass(cls, KEPT_OTHERWISE):
            return Role.OPAQUE
        if hasattr(cls, "state_dict") and hasattr(cls, "load_state_dict"):
            return Role.STATEFUL
        return role_of(value)


def _without_passes(entries: Any) -> Any:
    """A reference to a loader's pass would keep that pass open, and a restart would reopen it."""
    values = entries.values() if type(entries) is dict else entries
    if LoaderPass not in set(map(type, values)):
        return entries
    kept = [Changed() if type(each) is LoaderPass else each for each in values]
    return dict(zip(entries, kept)) if type(entries) is dict else kept
