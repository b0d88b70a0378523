"""The parts of a script's kept objects that its graph holds, and the registry thus does not."""

from __future__ import annotations

from collections.abc import Collection, Container
from typing import Any

from teson.launch import StateDict
from teson.launch.state.attributes import Attributes
from teson.launch.state.registry import StateRegistry, UncomparedState, load_state

from .constants import is_immutable

DataPath = tuple[Any, ...]  # the keys that lead to some data


class StateWithData(UncomparedState):
    """State with containers and tensors to which the script may have other references."""

    def data(self) -> dict[DataPath, object]:
        raise NotImplementedError

    def without_data(self, state: StateDict, paths: Container[DataPath]) -> StateDict:
        """Returns a result of `state_dict` without these parts of its `data`."""
        raise NotImplementedError

    def load_data(self, path: DataPath, value: object) -> None:
        """Is called after `load_state_dict`, for each part that `without_data` has left out."""
        raise NotImplementedError


def data_of(kept: object) -> dict[DataPath, object]:
    if isinstance(kept, StateWithData):
        return kept.data()
    return {(): kept} if isinstance(kept, (dict, list)) else {}


def all_data(registry: StateRegistry) -> dict[DataPath, object]:
    """Each path begins with the name of a kept object."""
    objects = registry.objects.items()
    return {(name, *path): each for name, kept in objects for path, each in data_of(kept).items()}


def without_data(
    registry: StateRegistry, states: StateDict, in_graph: Collection[DataPath]
) -> StateDict:
    """Returns the `states` of `registry.save` without what the graph holds."""
    states = {name: None if (name,) in in_graph else state for name, state in states.items()}
    for name, kept in registry.of_type(StateWithData).items():
        paths = {path[1:] for path in in_graph if path[0] == name}
        states[name] = kept.without_data(states[name], paths)
    return states


def load_data(registry: StateRegistry, path: DataPath, value: object) -> None:
    """Takes a root of the graph. A kept container has usually been filled already."""
    kept = registry.objects[path[0]]
    if isinstance(kept, StateWithData):
        kept.load_data(path[1:], value)
    elif value is not kept:
        load_state(kept, value)


def data_among(attributes: Attributes, path: DataPath) -> dict[DataPath, object]:
    """Returns the containers and tensors, each under `path` and the attributes that lead to it."""
    found = {}
    for name, (kind, value) in attributes.items():
        if kind == "helper":
            found.update(data_among(value, (*path, name)))
        elif kind == "data" and not is_immutable(value):
            found[(*path, name)] = value
    return found


def without(attributes: Attributes, left_out: Container[DataPath], path: DataPath) -> Attributes:
    """Returns the attributes without some results of `data_among`."""
    return {
        name: (kind, without(value, left_out, (*path, name)) if kind == "helper" else value)
        for name, (kind, value) in attributes.items()
        if (*path, name) not in left_out
    }


def assign_at(owner: object, path: DataPath, value: object) -> None:
    for name in path[:-1]:
        owner = vars(owner)[name]
    vars(owner)[path[-1]] = value
