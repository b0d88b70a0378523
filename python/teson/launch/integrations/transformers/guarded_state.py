"""Gives all workers what a callback has changed under `if state.is_world_process_zero`.

Events such as `on_step_end` run everywhere, but their guards are true only on the leader. Its
successor needs the counters and histories that it has kept there.
"""

from __future__ import annotations

import collections
from collections.abc import Iterable
from typing import Any, Optional

import numpy
import torch

from teson.launch import Refusal
from teson.launch.state.attributes import is_helper
from teson.launch.state.bulk import checksum_of
from teson.launch.state.identity.rebinding import copy_containers
from teson.launch.state.values import ValueWriter, is_data, is_ordinary, leaves_of, restore

_SENT_BYTES_MAX = 1 << 16  # of one attribute, since it may be sent in every step
_CONTAINERS = (dict, list, tuple, set, collections.deque)
_DATA = (*_CONTAINERS, int, float, str, torch.Tensor, numpy.ndarray, numpy.generic)

Place = tuple[str, str]  # the names of an object and of its attribute
# Each has its new value and whether that has changed in place, or None if it cannot be sent.
Changes = dict[Place, Optional[tuple[Any, bool]]]


class GuardedState:
    """The data in some callbacks and in their helper objects, from before one event."""

    def __init__(self, callbacks: Iterable[object]) -> None:
        self._variables: dict[str, dict[str, Any]] = {}  # of each object
        for callback in callbacks:
            name = type(callback).__name__
            while name in self._variables:
                name += "'"
            self._variables[name] = getattr(callback, "__dict__", {})
            for key, value in self._variables[name].items():
                if is_helper(value):
                    self._variables[f"{name}.{key}"] = vars(value)
        self._before = self._data()
        self._markers = {place: _marker(value) for place, value in self._before.items()}

    def _data(self) -> dict[Place, Any]:
        """A flag is left out: it may say that the leader has set up what its successor lacks."""
        return {
            (name, key): value
            for name, variables in self._variables.items()
            for key, value in variables.items()
            if isinstance(value, _DATA) and type(value) is not bool
        }

    def changes(self) -> Changes:
        """Returns what the event has changed on this worker."""
        return {
            place: (value, value is self._before.get(place)) if _is_small(value) else None
            for place, value in self._data().items()
            if _marker(value) != self._markers.get(place)
        }

    def objects(self) -> list[Place]:
        """Returns the attributes that hold something else, such as an open file."""
        return [
            (name, key)
            for name, variables in self._variables.items()
            for key, value in variables.items()
            if value is not None and not isinstance(value, _DATA)
        ]

    def take(self, leaders: Changes, objects: list[Place], stale: set[str]) -> None:
        """Makes the changes that this worker has not made itself, or adds them to the `stale`.

        If it lacks one of the leader's `objects`, the data beside that may say that it exists."""
        incomplete = {name for name, _ in set(objects).difference(self.objects())}
        for name, key in leaders.keys() - self.changes().keys():
            change = leaders[name, key]
            if change is None or name in incomplete or name not in self._variables:
                stale.add(f"{name}.{key}")
                continue
            stale.discard(f"{name}.{key}")
            value, is_in_place = change
            present = self._variables[name].get(key)
            target = present if is_in_place else copy_containers(present)
            self._variables[name][key] = restore(target, value)


def _marker(value: Any) -> object:
    """Of a large value, only a replacement or another length is noticed."""
    is_large = isinstance(value, numpy.ndarray) and value.nbytes > _SENT_BYTES_MAX
    checksum = not is_large and checksum_of(value, _SENT_BYTES_MAX)
    return checksum or (id(value), isinstance(value, _CONTAINERS) and len(value))


def _is_small(value: object) -> bool:
    if not (checksum_of(value, _SENT_BYTES_MAX) and is_data(value)):
        return False
    try:
        tensors = [each for each in leaves_of(value) if isinstance(each, torch.Tensor)]
        return all(map(is_ordinary, tensors)) and ValueWriter(value, "").size <= _SENT_BYTES_MAX
    except Refusal:  # A set or a key holds an object.
        return False
