"""The modules and tensors within the kept models."""

from __future__ import annotations

import itertools
import operator
from collections.abc import Iterator
from typing import Any

import torch
from torch.nn import Module

from teson.launch import NamedObjects

from .values import TensorNames, memory_of

Weights = dict[str, torch.Tensor]  # parameters or buffers, by their names in a module
_TABLES = operator.attrgetter("_modules", "_parameters", "_buffers")


def persistent_buffers(module: Module) -> Iterator[tuple[str, torch.Tensor]]:
    for name, buffer in module._buffers.items():
        if buffer is not None and name not in module._non_persistent_buffers_set:
            yield name, buffer


def tensors_of(kept: Module | torch.Tensor) -> Weights:
    if isinstance(kept, torch.Tensor):
        return {"": kept}
    tensors: Weights = dict(kept.named_parameters())
    for path, module in kept.named_modules():
        tensors |= {f"{path}.{name}".lstrip("."): each for name, each in persistent_buffers(module)}
    return tensors


class ModelIndex:
    """The results of one walk, which must not be changed. A step needs them several times, and
    telling whether they still hold is much faster than walking again."""

    def __init__(self, roots: NamedObjects) -> None:
        """`roots`: modules and tensors, by name."""
        models = (each for each in roots.values() if isinstance(each, Module))
        self.modules = list(dict.fromkeys(module for each in models for module in each.modules()))
        self.weights = {name: tensors_of(each) for name, each in roots.items()}
        self.names: TensorNames = {}
        for name, tensors in self.weights.items():
            for key, tensor in tensors.items():
                self.names.setdefault(tensor, f"{name}.{key}".rstrip("."))
        self.memory = set(map(memory_of, self.names))
        self.names_by_id = {id(tensor): name for tensor, name in self.names.items()}
        self._keys, self._values = self._entries(roots)

    def is_current(self, roots: NamedObjects) -> bool:
        keys, values = self._entries(roots)
        return keys == self._keys and all(map(operator.is_, values, self._values))

    def _entries(self, roots: NamedObjects) -> tuple[list[Any], list[Any]]:
        tables = [roots, *itertools.chain.from_iterable(map(_TABLES, self.modules))]
        keys: list[Any] = list(map(len, tables))
        keys += [set(each._non_persistent_buffers_set) for each in self.modules if each._buffers]
        values: list[Any] = []
        for table in filter(len, tables):
            keys += table.keys()
            values += table.values()
        return keys, values
