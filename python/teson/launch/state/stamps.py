"""Quick digests, by which a restarted worker checks the state that it cannot load."""

from __future__ import annotations

import collections
import itertools
import time
import types
from typing import Any

import numpy
import torch

from teson.launch import compat

from .holders import LONG, backward_hook_tables, is_declared
from .registry import StateRegistry
from .values import digest, is_ordinary, memory_of, stamp
from .variables import ATOMS, is_user_object

NUMERIC = (int, float, torch.Tensor, numpy.ndarray)
_CLOCKS = [(clock, clock()) for clock in (time.time, time.monotonic)]


def stamp_of(value: Any, registry: StateRegistry) -> int:
    """Returns a quick digest of a value that another process can compare with.

    It leaves out the kept weights, but not a copy of them, such as the best so far."""
    if type(value) in NUMERIC + ATOMS or is_ordinary(value):
        return 0 if is_clock(value) else stamp(value)
    parts = getattr(value, "__dict__", {}) if is_own_object(value) else value
    if issubclass(type(value), torch.nn.Module):
        parts = [value]
    elif type(parts) in (dict, collections.OrderedDict):
        parts = list(parts.values())
    if type(value) in (types.FunctionType, types.BuiltinFunctionType):
        return digest(value.__qualname__)
    if type(parts) not in (list, tuple):  # It may be lazy, as transformers' mappings are.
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
    """Returns the name of each kept tensor and module that has some, with a digest of their names.

    The census enters only those that were there when the loop began."""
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
    """Whether only the script sets its attributes. A trainer sets some of a module's."""
    return is_user_object(value) and not isinstance(value, torch.nn.Module)


def is_clock(value: object) -> bool:
    """Whether it is a time within this process's life, as scripts take to measure their speed."""
    if type(value) is int and 1e10 < value < 1e19:  # nanoseconds
        value /= 1e9
    return type(value) is float and any(start - 60 <= value <= now() for now, start in _CLOCKS)
