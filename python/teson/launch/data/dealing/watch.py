"""Notices which variables of a data set and a collator change while an owner loads a batch.

The probe sees only two batches of a few epochs. A watch sees every load, but cannot tell a cache
from state. So the Dealer undoes a change and loads in order, or has the workers compare batches.
"""

from __future__ import annotations

import collections
import functools
import itertools
from collections.abc import Callable, Collection
from functools import partial
from typing import Any, NamedTuple

import numpy
import torch

from teson.launch import NamedObjects
from teson.launch.state.identity.contents import addresses_in
from teson.launch.state.registry import GENERATORS, state_of
from teson.launch.state.values import digest
from teson.launch.state.variables import ATOMS, Variable, is_user_object

from .makers import makers_of, watched_variables
from .requests import Request, answer

# An array or a container that is N times as large is compared only around every Nth load.
_BYTES_PER_LOAD = 1 << 18
_ENTRIES_PER_LOAD = 1024
_loads = itertools.count(1)


class Loaded(NamedTuple):
    batch: Any
    changed: list[str]  # the variables that loading the batch has changed


class LoadWatch:
    """Compares the makers' variables before and after each load in one process."""

    def __init__(self) -> None:
        self._variables: list[Variable] = []
        self._attributes: dict[str, dict[str, object]] = {}  # of each object, by its path
        self._left: object = None  # the outline after the last load
        # How to undo the loads' changes, by variable. A change in place has None.
        self.undoing: dict[str, Callable[[], object] | None] = {}

    def __reduce__(self) -> Any:
        return _watch_of_loader_worker, ()

    def run(self, load: Callable[[], Any], makers: NamedObjects) -> Loaded:
        if self._outline() != self._left:  # The script may have added an object with state.
            self._search(makers)
        number = next(_loads)
        values = [each.read() for each in self._variables]
        marks = [_mark(each, number) for each in values]
        names = [set(each) for each in self._attributes.values()]
        batch = load()

        changed: dict[str, Callable[[], object] | None] = {}
        for variable, old, mark in zip(self._variables, values, marks):
            if _mark(variable.read(), number) != mark:
                is_rebound = type(variable.owner) is dict and _mark(old, number) == mark
                changed[variable.path] = partial(variable.assign, old) if is_rebound else None
        for (path, attributes), known in zip(self._attributes.items(), names):
            for name in sorted(attributes.keys() - known):
                changed[f"{path}.{name}"] = partial(attributes.pop, name)
        self.undoing = changed | self.undoing
        # A new attribute must be watched from now on.
        has_added = names != [set(each) for each in self._attributes.values()]
        self._left = None if has_added else self._outline()
        return Loaded(batch, [path.partition("[")[0] for path in changed])

    def _search(self, makers: NamedObjects) -> None:
        self._variables = watched_variables(makers)
        self._attributes = {
            each.path: vars(each.value)
            for each in self._variables
            if type(each.value).__dictoffset__ and is_user_object(each.value)
        }

    def _outline(self) -> object:
        """Returns a value that changes when an object is added or replaced."""
        values = (each.read() for each in self._variables)
        objects = [(id(each), len(_entries(each))) for each in values if type(each) not in ATOMS]
        return objects, list(map(len, self._attributes.values()))


@functools.cache
def _watch_of_loader_worker() -> LoadWatch:
    return LoadWatch()


def _entries(value: Any) -> Collection[object]:
    """Returns what a container holds, without calling a subclass, which may be lazy."""
    if issubclass(type(value), dict):
        return dict.values(value)
    return value if type(value) in (list, set, collections.deque) else ()


def _mark(value: Any, load: int) -> tuple[object, ...]:
    """Returns a value that changes with `value`. `load` is the number of the running load."""
    if type(value) in ATOMS:
        return (value,)  # A tuple equals itself even with a NaN.
    if type(value) in GENERATORS:
        return id(value), digest(state_of(value))
    if type(value) is torch.Tensor:
        return id(value), value.is_inference() or value._version
    if type(value) is numpy.ndarray:
        is_due = value.flags.writeable and load % (1 + value.nbytes // _BYTES_PER_LOAD) == 0
        return id(value), is_due and digest(value)
    entries = _entries(value)
    is_due = load % (1 + len(entries) // _ENTRIES_PER_LOAD) == 0
    return id(value), len(entries), is_due and addresses_in(entries)


class Watched(Request):
    """Asks for a batch, and for the variables that loading it changes."""

    def __init__(self, request: object, watch: LoadWatch) -> None:
        self.request = request
        self.watch = watch

    def answer(self, fetch: Callable[[Any], Any], dataset: object, collator: object) -> Loaded:
        load = partial(answer, fetch, dataset, collator, self.request)
        return self.watch.run(load, makers_of(dataset, collator))
