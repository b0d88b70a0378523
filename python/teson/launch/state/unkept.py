"""Finds what changes from step to step but is not kept."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from types import FrameType
from typing import Any, Callable

import torch

from teson.launch import Refusal

from .model_index import tensors_of
from .registry import StateRegistry, UncomparedState
from .values import checksums, digest


def parts_of(registry: StateRegistry) -> set[int]:
    """The ids of the kept objects, and of those that they wrap, as a SequentialLR does."""
    found: dict[int, Any] = {}
    pending = list(registry.objects.values())
    while pending:
        each = pending.pop()
        found[id(each)] = each
        if isinstance(each, torch.nn.Module):
            continue
        is_scheduler = isinstance(each, torch.optim.lr_scheduler.LRScheduler)
        variables = getattr(each, "__dict__", {}) if not isinstance(each, UncomparedState) else {}
        for name, part in _stateful(variables):
            if id(part) not in found and not (is_scheduler and name == "optimizer"):
                pending.append(part)
    return set(found)


def _stateful(variables: dict[str, Any]) -> Iterator[tuple[str, Any]]:
    for name, value in list(variables.items()):
        parts = {name: value}
        if type(value) in (list, tuple, dict) and len(value) <= 64:
            pairs = value.items() if isinstance(value, dict) else enumerate(value)
            parts = {f"{name}[{key!r}]": part for key, part in pairs}
        for path, part in parts.items():
            # A loader has a state_dict too, but a new worker replays it.
            is_loader = isinstance(part, Iterable) and not isinstance(part, torch.nn.Module)
            if hasattr(type(part), "state_dict") and not is_loader:
                yield path, part


class UnkeptState:
    """Looks at modules, optimizers and schedulers after steps 1, 2, 4, 8 and so on."""

    def __init__(self, registry: StateRegistry) -> None:
        self._registry = registry
        self._seen: dict[str, tuple[Any, int]] = {}
        self._next_step = 1

    def look(self, variables: Callable[[], dict[str, Any]], step: int) -> None:
        if step < self._next_step:
            return
        self._next_step = step + 1 if self._next_step == 1 else 2 * step
        covered, kept_tensors = parts_of(self._registry), self._registry.tensors()
        before, self._seen = self._seen, {}
        for name, value in _stateful(variables()):
            if id(value) in covered:
                continue
            tensors: list[torch.Tensor] = []
            state = tensors_of(value) if isinstance(value, torch.nn.Module) else value.state_dict()
            rest = digest(state, tensors)
            now = digest([rest, checksums(each for each in tensors if each not in kept_tensors)])
            if name in before and before[name][0] is value and before[name][1] != now:
                raise Refusal(
                    f"`{name}` changes from step to step, but a restart would lose it; pass it "
                    "to job.keep() before the loop, or make it before a Trainer's first step"
                )
            self._seen[name] = value, now


def variables_of(frame: FrameType) -> dict[str, Any]:
    owner = getattr(frame.f_locals.get("self"), "__dict__", {})
    return {**frame.f_globals, **frame.f_locals, **{f"self.{k}": v for k, v in owner.items()}}
