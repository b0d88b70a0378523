"""Observes where a script reads or assigns the `.grad` of parameters, and where autograd does."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from types import FrameType
from typing import Any

import torch

from .sharded_tensor import ShardedTensor

# An observer gets the parameter, the gradient that is read or assigned, and the calling frame.
Observer = Callable[[torch.Tensor, torch.Tensor | None, FrameType], None]

GRAD = vars(torch._C.TensorBase)["grad"]  # the attribute itself, which is not observed
_CLASSES = torch.nn.Parameter, ShardedTensor
_MACHINERY = "teson.", "torch._", "torch.fx."  # our own code, and torch's compiler
_HOOK_KEY = -1  # torch numbers its hooks from 0.
_observers: list[Observer] = []


def _notify(parameter: torch.Tensor, gradient: torch.Tensor | None) -> None:
    frame = sys._getframe(2)
    is_conversion = frame.f_code is torch.nn.Module._apply.__code__  # as by Module.to()
    if not is_conversion and not frame.f_globals.get("__name__", "").startswith(_MACHINERY):
        for observer in _observers:
            observer(parameter, gradient, frame)


def _read(parameter: torch.Tensor) -> object:
    if _observers:  # An observer may replace the gradient.
        _notify(parameter, GRAD.__get__(parameter))
    return GRAD.__get__(parameter)


def _assign(parameter: torch.Tensor, gradient: torch.Tensor | None = None) -> None:
    if _observers:
        _notify(parameter, gradient)
    GRAD.__set__(parameter, gradient)


@contextmanager
def observing_gradients(observer: Observer, classes: Iterable[Any] = _CLASSES) -> Iterator[None]:
    """Calls `observer` for each use of `.grad` within the block. Blocks may nest.

    Parameter and ShardedTensor stay patched, since CPython stops caching the attributes of a class
    that has changed 1,000 times."""
    _observers.append(observer)
    patched = [cls for cls in classes if "grad" not in vars(cls)]
    for cls in patched:
        cls.grad = property(_read, _assign, _assign)
    try:
        yield
    finally:
        _observers.pop()
        for cls in set(patched) - set(_CLASSES):
            del cls.grad


@contextmanager
def after_accumulation(
    parameters: Sequence[Any], indices: Iterable[int], hook: Callable[[int, Any], None]
) -> Iterator[None]:
    """Gives some parameters a last post-accumulate hook, which takes the index and the parameter.

    The hook goes straight into their tables, since torch's handles take ten times as long."""
    tables = []
    for index in indices:
        parameter = parameters[index]
        if parameter._post_accumulate_grad_hooks is None:
            parameter.register_post_accumulate_grad_hook(hook).remove()
        tables.append(parameter._post_accumulate_grad_hooks)
        tables[-1][_HOOK_KEY] = partial(hook, index)
    try:
        yield
    finally:
        for table in tables:
            table.pop(_HOOK_KEY, None)
