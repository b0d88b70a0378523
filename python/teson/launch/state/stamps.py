"""Computes *stamps*: quick digests that check the state which a restart cannot load."""

from __future__ import annotations

import collections
import itertools
import time
import types
from typing import Any

import numpy
import torch

from teson.launch import compat
from teson.launch.tensor.elements import is_ordinary

from .holders import LONG, backward_hook_tables, is_declared
from .registry import StateRegistry
from .values import digest, memory_of, stamp
from .variables import ATOMS, is_user_object

NUMERIC = (int, float, torch.Tensor, numpy.ndarray)
_CLOCKS = [(clock, clock()) for clock in (time.time, time.monotonic)]


def stamp_of(value: Any, registry: StateRegistry) -> int:
    """Returns a quick digest of a value that another process can compare with.

    The digest leaves out the kept weights, but not a copy of the weights, such as the best model so
    far."""
    if type(value) in NUMERIC + ATOMS or is_ordinary(value):
        return 0 if is_clock(value) else stamp(value)
    parts = getattr(value, "__dict__", {}) if is_own_object(value) else value
    if issubclass(type(value), torch.nn.Module):
        parts = [value]
    elif type(parts) in (dict, collections.OrderedDict):
        parts = list(parts.values())
    if type(value) in (types.FunctionType, types.BuiltinFunctionType):
        return digest(value.__qualname__)
    if type(parts) not in (list, tuple):  # The value may be lazy, as transformers' mappings are.
        return digest(type(value).__name__)

    numbers: list[object] = []
    for part in parts[:LONG]:
        if issubclass(type(part), torch.nn.Module):
            numbers += filter(is_ordinary, itertools.islice(part.parameters(), LONG))
        elif type(part) in NUMERIC:
            numbers.append(part)
    weights = registry.weight_memory()
    unkept = (each for each in numbers if memory_of(each) not in weights)
    return digest([len(parts), *(stamp_of(each, registry) for each in unkept)])


def backward_hooks(registry: StateRegistry) -> set[tuple[str, int]]:
    """Returns the name and a digest of the hooks of each kept tensor or module with backward hooks.

    The census watches only the hook tables that had entries when the loop began."""
    owners: list[tuple[str, object]] = [(name, each) for each, name in registry.tensors().items()]
    for root, model in registry.of_type(torch.nn.Module).items():
        owners += model.named_modules(prefix=root)

    found = set()
    harmless = compat.NOT_WATCHED | compat.SETS_ITSELF_UP
    for name, owner in owners:
        hooks = (hook for table in backward_hook_tables(owner).values() for hook in table.values())
        own = [getattr(each, "__name__", "") for each in hooks if not is_declared(each, harmless)]
        if own:
            found.add((name, digest(own)))
    return found


def is_own_object(value: object) -> bool:
    """Whether only the script sets the object's attributes. A trainer also writes to modules."""
    return is_user_object(value) and not isinstance(value, torch.nn.Module)


def is_clock(value: object) -> bool:
    """Whether `value` looks like a timestamp of this process, as scripts take to measure speed."""
    if type(value) is int and 1e10 < value < 1e19:  # The value may be in nanoseconds.
        value /= 1e9
    return type(value) is float and any(start - 60 <= value <= now() for now, start in _CLOCKS)
