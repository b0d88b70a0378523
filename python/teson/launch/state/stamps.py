"""Quick digests, by which a restarted worker checks the state that it cannot load."""

from __future__ import annotations

import collections
import itertools
import time
from typing import Any

import numpy
import torch

from .holders import LONG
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
    if isinstance(value, torch.nn.Module):
        parts = [value]
    elif type(parts) in (dict, collections.OrderedDict):
        parts = list(parts.values())
    if type(parts) not in (list, tuple):  # It may be lazy, as transformers' mappings are.
        return digest(type(value).__name__)

    numbers: list[object] = []
    for part in parts[:LONG]:
        if isinstance(part, torch.nn.Module):
            numbers += filter(is_ordinary, itertools.islice(part.parameters(), LONG))
        elif type(part) in NUMERIC:
            numbers.append(part)
    weights = registry.weight_memory()
    unkept = (each for each in numbers if memory_of(each) not in weights)
    return digest([len(parts), *(stamp_of(each, registry) for each in unkept)])


def count_backward_hooks(registry: StateRegistry) -> dict[str, int]:
    """Returns their number for each kept tensor and module that has any, by its name.

    The census sees forward hooks, but does not enter these."""
    tables = {
        name: (tensor._backward_hooks, tensor._post_accumulate_grad_hooks)
        for tensor, name in registry.tensors().items()
    }
    for root, model in registry.of_type(torch.nn.Module).items():
        for name, module in model.named_modules(prefix=root):
            tables[name] = module._backward_hooks, module._backward_pre_hooks
    return {name: sum(map(len, filter(None, pair))) for name, pair in tables.items() if any(pair)}


def is_own_object(value: object) -> bool:
    """Whether only the script sets its attributes. A trainer sets some of a module's."""
    return is_user_object(value) and not isinstance(value, torch.nn.Module)


def is_clock(value: object) -> bool:
    """Whether it is a time within this process's life, as scripts take to measure their speed."""
    if type(value) is int and 1e10 < value < 1e19:  # nanoseconds
        value /= 1e9
    return type(value) is float and any(start - 60 <= value <= now() for now, start in _CLOCKS)
