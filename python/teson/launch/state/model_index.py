"""Indexes the modules and tensors within the kept models, so that a step need not walk them."""

from __future__ import annotations

import itertools
import operator
from collections.abc import Iterable, Iterator
from typing import Any

import torch
from torch.nn import Module
from torch.nn.modules.batchnorm import _NormBase
from torch.nn.utils.parametrizations import _SpectralNorm
from torch.nn.utils.spectral_norm import SpectralNorm

from teson.launch import NamedObjects
from teson.moe import experts

from .identity.contents import Contents
from .values import TensorNames, memory_of

Weights = dict[str, torch.Tensor]  # parameters or buffers, by their names in a module
# `map` applies these getters to many modules or tensors without running any Python code.
_TABLES = operator.attrgetter("_modules", "_parameters", "_buffers")
TRAINING = operator.attrgetter("training")
VERSION = operator.attrgetter("_version")
REQUIRES_GRAD = operator.attrgetter("requires_grad")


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


def power_iteration_vectors(modules: Iterable[Module]) -> Iterator[tuple[Module, str]]:
    """Yields the buffers that both forms of spectral norm update in a forward pass."""
    for module in modules:
        if isinstance(module, _SpectralNorm):
            yield from ((module, name) for name in module._buffers)
        for hook in module._forward_pre_hooks.values():
            if isinstance(hook, SpectralNorm):
                yield from ((module, f"{hook.name}_{side}") for side in "uv")


class ModelIndex:
    """The results of one walk over the kept models. Callers must not change the results.

    A step needs the results several times, and `is_current` is much faster than another walk."""

    def __init__(self, roots: NamedObjects) -> None:
        """`roots` has the kept modules and tensors, by name."""
        models = (each for each in roots.values() if isinstance(each, Module))
        self.modules = list(dict.fromkeys(module for each in models for module in each.modules()))
        self.weights = {name: tensors_of(each) for name, each in roots.items()}
        self.names: TensorNames = {}
        for name, tensors in self.weights.items():
            for key, tensor in tensors.items():
                self.names.setdefault(tensor, f"{name}.{key}".rstrip("."))
        self.memory = set(map(memory_of, self.names))
        self.names_by_id = {id(tensor): name for tensor, name in self.names.items()}
        self.norms = [each for each in self.modules if isinstance(each, _NormBase)]
        self.spectral_vectors = {getattr(*each) for each in power_iteration_vectors(self.modules)}
        self.has_experts = experts.library() is not None and any(
            map(experts.is_layer, self.modules)
        )
        tables = (each._parameters for each in self.modules)
        self.parameter_orders = [(table, list(table.keys())) for table in tables if len(table) > 1]
        self._with_buffers = [each for each in self.modules if each._buffers]
        self._tables = self._find_tables()
        self._scripted = [each for each in self._tables if not isinstance(each, dict)]
        self._keys, self._values = self._entries(roots)
        dicts = [each for each in self._tables if isinstance(each, dict)]
        self._contents = Contents(dicts)
        # These copies keep the entries alive, so that their addresses are not reused.
        self._held = list(map(dict, dicts))

    def trainable(self) -> TensorNames:
        """Returns the tensors that require a gradient now, with their names."""
        if all(map(REQUIRES_GRAD, self.names)):
            return self.names.copy()
        return {tensor: name for tensor, name in self.names.items() if tensor.requires_grad}

    def is_current(self, roots: NamedObjects) -> bool:
        keys, values = self._entries(roots)
        return (
            keys == self._keys
            and all(map(operator.is_, values, self._values))
            and all(map(operator.is_, self._find_tables(), self._tables))
            and self._contents.are_unchanged()
        )

    def _find_tables(self) -> list[Any]:
        return list(itertools.chain.from_iterable(map(_TABLES, self.modules)))

    def _entries(self, roots: NamedObjects) -> tuple[list[Any], list[Any]]:
        """Returns the keys and values that `_contents` omits, such as TorchScript's tables."""
        keys: list[Any] = [set(each._non_persistent_buffers_set) for each in self._with_buffers]
        values: list[Any] = []
        for table in (roots, *self._scripted):
            keys.append(list(table.keys()))
            values += table.values()
        return keys, values
