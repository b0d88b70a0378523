"""Names the variables that a restart would lose, and those that one has lost."""

from __future__ import annotations

import collections
import itertools
import operator
import time
from collections.abc import Container, Iterable
from typing import Any, Callable

import numpy
import torch

from teson.launch.tensor.sharded_tensor import ShardedTensor

from .model_index import tensors_of
from .registry import GENERATORS, StateRegistry, UncomparedState
from .values import leaves_of, sampled, stamp
from .variables import Variable, is_user_object, walk

Stamps = dict[str, int]  # by path
_VARIABLES_MAX, _NAMES_SHOWN = 4000, 5
_CLOCKS = [(clock, clock()) for clock in (time.time, time.monotonic)]
_DATA = (type(None), bool, int, float, str, torch.Tensor, numpy.ndarray, numpy.generic, set)


class LostState:
    """Compares stamps of everything that the script can reach and that is not saved."""

    def __init__(
        self, registry: StateRegistry, covered: Callable[[], list[Any]], warn: Callable[[str], None]
    ) -> None:
        """`covered` returns further objects that a restart restores."""
        self._registry, self._covered, self._warn = registry, covered, warn
        self._named: set[str] = set()

    def stamps(self, roots: list[Variable], temporaries: Container[str]) -> Stamps:
        """Returns a stamp of each unsaved variable, except for the `temporaries` among `roots`."""
        saved, memory = self._saved()
        stamps = {}
        for path, value, *_ in walk(
            roots, _VARIABLES_MAX, _has_variables, saved, hidden=temporaries
        ):
            cls = type(value)
            if issubclass(cls, torch.nn.Module):
                value = [t for t in tensors_of(value).values() if _memory_of(t) not in memory]
            elif issubclass(cls, (dict, list, tuple, collections.deque)):  # The walk has the rest.
                value = (
                    len(value),
                    [x for x in list(itertools.islice(value, 1024)) if _is_number(x)],
                )
            elif hasattr(cls, "load_state_dict") and not hasattr(cls, "__iter__"):
                value = [
                    each for each in getattr(value, "__dict__", {}).values() if _is_number(each)
                ]
            elif hasattr(cls, "__next__") and cls.__module__ == "builtins":  # made in the loop
                value = operator.length_hint(value)
            elif not issubclass(cls, _DATA) or _is_clock(value) or _memory_of(value) in memory:
                continue
            stamps[path] = stamp(value)
        return stamps

    def _saved(self) -> tuple[set[int], set[object]]:
        """Returns the ids of the saved objects, and the memory of the saved tensors."""
        kept = [*self._registry.objects.values(), *self._covered()]
        kept += [
            owner
            for each in self._registry.of_type(UncomparedState).values()
            for owner in each.owners()
        ]
        roots = (Variable("", each) for each in kept)
        inside = walk(
            roots, _VARIABLES_MAX, lambda x: not isinstance(x, torch.nn.Module), enters_code=False
        )
        objects = [each.value for each in inside] + self._registry.modules()
        tensors = [*self._registry.tensors(), *objects]
        tensors += leaves_of(sampled(self._registry.of_type((dict, list))))
        return set(map(id, objects)), set(map(_memory_of, tensors)) - {None}

    def report_changes(self, before: Stamps, now: Stamps, known: Iterable[str], step: int) -> None:
        """Warns once of each variable that has changed, unless that is `known` to the user."""
        self._named.update(known)
        changed = [path for path, each in now.items() if before.get(path, each) != each]
        if new := [path for path in changed if path not in self._named]:
            self._named.update(new)
            self._warn(
                f"{_listed(new)} changed by step {step}, but a restart would lose that. If the "
                "results depend on it, put it into a dict and pass that to job.keep(), or make it "
                "an attribute of the Trainer or of a callback"
            )

    def report_lost(self, paths: list[str], step: int) -> None:
        """Warns of variables that differ from those of the worker that has saved the state."""
        if paths:
            self._warn(
                f"the restart at step {step} has not restored {_listed(paths)}. If the results "
                "depend on it, they will differ from those of an undisturbed run; pass such state "
                "to job.keep()"
            )


def _listed(paths: list[str]) -> str:
    more = f" and {len(paths) - _NAMES_SHOWN} more" if len(paths) > _NAMES_SHOWN else ""
    return ", ".join(f"`{path}`" for path in paths[:_NAMES_SHOWN]) + more


def _has_variables(value: Any) -> bool:
    return is_user_object(value) and not isinstance(value, (torch.nn.Module, *GENERATORS))


def _is_number(value: Any) -> bool:
    return type(value) in (bool, int, float) and not _is_clock(value)


def _is_clock(value: Any) -> bool:
    """Whether it is a time within this process's life, as scripts take to measure their speed."""
    value = value / 1e9 if type(value) is int and 1e10 < value < 1e19 else value  # nanoseconds
    return type(value) is float and any(start - 60 <= value <= now() for now, start in _CLOCKS)


def _memory_of(value: Any) -> object:
    if type(value) is ShardedTensor:
        return value.backing
    is_dense = type(value) in (torch.Tensor, torch.nn.Parameter) and value.layout == torch.strided
    return value.untyped_storage().data_ptr() if is_dense else None
