"""Saves and restores the state in a loader's sampler, collator and data set.

These objects usually have no `state_dict`, so their variables are searched.
"""

from __future__ import annotations

import os
import pathlib
import re
from typing import Any

import numpy
import torch
from torch.utils.data import IterableDataset

from teson.launch.state.registry import GENERATORS, load_state, new_generator, state_of
from teson.launch.state.values import stamp
from teson.launch.state.variables import Variable, is_user_object, walk

_VARIABLES_MAX = 400
_FILES_MAX = 1 << 16
_PARTS = re.compile("Sampler|Collat")
_NUMBERS = (int, float)
_WEIGHTS_PER_BATCH_MAX = 4096  # A sampler's larger weights are copied only once for each pass.

# Each path has a kind and a value. The kind is "number", "pid", "order", "weights", or an index of
# GENERATORS.
State = dict[str, tuple[Any, Any]]


def are_equal(left: Any, right: Any) -> bool:
    """Compares states of random number generators, which may contain tensors and arrays."""
    if type(left) is not type(right):
        return False
    if isinstance(left, torch.Tensor):
        return torch.equal(left, right)
    if isinstance(left, numpy.ndarray):
        return left.shape == right.shape and bool((left == right).all())
    if isinstance(left, dict):
        return left.keys() == right.keys() and all(are_equal(left[k], right[k]) for k in left)
    # A long tuple is the state of Python's generator, which has only integers.
    if isinstance(left, tuple) and len(left) == len(right) < 8:
        return all(map(are_equal, left, right))
    return bool(left == right)


class Pipeline:
    """A loader's random number generators, counters, orders of indices or files, and weights.

    Counters and orders count as state only once they have changed. The counters and orders of a
    map-style data set never count, since they usually describe a cache that a new worker lacks."""

    def __init__(self) -> None:
        self.counters: dict[str, Variable] = {}  # the counters of a wrapper, such as Accelerate's
        self._variables: dict[str, Variable] = {}
        self._initial: dict[str, Any] = {}
        self._changed: set[str] = set()
        self._stamps: dict[str, int] = {}  # the stamp of each order when it was first found

    def search(self, dataset: Any, **parts: object) -> None:
        """Finds the variables in a loader's parts anew."""
        # The data set is a Trainer's SeededDataset, which also collates.
        if hasattr(type(dataset), "_teson_parts"):
            dataset, parts["collate_fn"] = dataset._teson_parts()

        def has_counters(value: object) -> bool:
            # Libraries nest samplers and collators, and give them no common base class.
            is_part = _PARTS.search(type(value).__name__) or id(value) in map(id, parts.values())
            return has_generators(value) and bool(is_part or is_user_object(value))

        def has_generators(value: object) -> bool:
            is_trainer = "callback_handler" in vars(value)
            return not is_trainer and not isinstance(value, (torch.nn.Module, *GENERATORS))

        roots = [Variable(name, part) for name, part in (*parts.items(), ("dataset", dataset))]
        excluded = () if isinstance(dataset, IterableDataset) else [id(dataset)]
        counters = {v.path: v for v in walk(roots, _VARIABLES_MAX, has_counters, excluded)}
        others = list(walk(roots, _VARIABLES_MAX, has_generators))
        generators = {each.path: each for each in others if type(each.value) in GENERATORS}
        self._variables = counters | generators | self.counters

        for path in self._variables.keys() - self._initial.keys():
            self._initial[path] = saved = _saved(self._variables[path], with_orders=True)
            if saved and saved[0] == "order":
                self._stamps[path] = stamp(self._variables[path].value)

    def state(self, with_orders: bool = False) -> State:
        """Returns a copy of the state. Orders are too long to be copied for each batch."""
        state = {}
        for path, variable in self._variables.items():
            copies_order = with_orders and (
                path in self._changed
                or path not in self._stamps
                or stamp(variable.read()) != self._stamps[path]
            )
            saved = _saved(variable, copies_order)
            if saved is None:
                continue
            is_generator = type(saved[0]) is int
            if is_generator or path in self._changed or not are_equal(saved, self._initial[path]):
                self._changed.add(path)
                state[path] = saved
        return state

    def load(self, state: State) -> None:
        """Restores what `state` has returned, in this process or in another."""
        self._changed |= state.keys()
        for path in state.keys() & self._variables.keys():
            kind, saved = state[path]
            variable = self._variables[path]
            value = variable.read()
            if kind == "order":
                if are_equal(state[path], _saved(variable, with_orders=True)):
                    continue  # A running pass may hold the present object.
                if isinstance(value, torch.Tensor):
                    variable.assign(torch.tensor(saved))
                elif type(value) is list:
                    variable.assign(list(numpy.asarray(saved, object)))
                else:
                    variable.assign(saved.copy())
            elif kind == "weights":
                _load_weights(variable, saved)
            elif kind == "pid":
                variable.assign(os.getpid())
            elif kind == "number":
                variable.assign(saved)
            else:
                if type(value) is not GENERATORS[kind]:  # The generator is made on first use.
                    value = new_generator(GENERATORS[kind])
                    variable.assign(value)
                load_state(value, saved)

    def rewind(self, state: State) -> None:
        """Goes back to an earlier result of `state(with_orders=True)`.

        A variable that `state` lacks had not changed by then, and gets its initial value."""
        self.state(with_orders=True)  # This call adds the latest changes to `_changed`.
        initial = {
            path: saved for path, saved in self._initial.items() if saved and path in self._changed
        }
        self.load(initial | state)


def _are_weights(value: Any) -> bool:
    if type(value) is torch.Tensor:
        return value.is_cpu and value.ndim == 1 and value.dtype in (torch.float32, torch.float64)
    if type(value) is numpy.ndarray:
        return value.ndim == 1 and value.dtype.kind == "f"
    return type(value) is list and bool(value) and all(type(each) is float for each in value)


def _load_weights(variable: Variable, saved: Any) -> None:
    """Fills the present object if it can, since the script may hold that under another name."""
    value = variable.read()
    if type(value) is list:
        value[:] = saved.tolist()
        return
    new = torch.tensor(saved) if isinstance(value, torch.Tensor) else saved.copy()
    if _are_weights(value) and len(value) == len(saved):
        (value.detach() if isinstance(value, torch.Tensor) else value)[:] = new
    else:
        variable.assign(new)


def _saved(variable: Variable, with_orders: bool) -> tuple[Any, Any] | None:
    """Returns a variable's entry for a State, or None if its value is not state."""
    value = variable.read()
    if type(value) in GENERATORS:
        return GENERATORS.index(type(value)), state_of(value)
    if type(value) in _NUMBERS:
        # transformers' collators note which process has made their generator.
        is_pid = "pid" in str(variable.key) and value == os.getpid()
        return ("pid", None) if is_pid else ("number", value)

    # A sampler may follow the training through its weights.
    is_vector = type(value) in (torch.Tensor, numpy.ndarray) and value.ndim == 1
    if "sampler" in variable.path and (is_vector or type(value) is list):
        if (with_orders or len(value) <= _WEIGHTS_PER_BATCH_MAX) and _are_weights(value):
            return "weights", numpy.array(value.detach() if torch.is_tensor(value) else value)

    # A stream may shuffle its list of files in place, and a sampler its indices.
    if with_orders and type(value) is list and 1 < len(value) <= _FILES_MAX:
        if set(map(type, value)) <= {str, pathlib.PosixPath}:
            return "order", value.copy()
    if with_orders and "sampler" in variable.path:
        is_list = type(value) is list and len(value) > 1 and set(map(type, value)) == {int}
        is_array = type(value) in (torch.Tensor, numpy.ndarray) and "int" in str(value.dtype)
        if is_list or (is_array and getattr(value, "is_cpu", True)):
            return "order", numpy.asarray(value).copy()
    return None
