"""Observes where a script reads or assigns the `.grad` of parameters."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Any

import torch

from .sharded_tensor import ShardedTensor

# An observer gets the parameter, the gradient that is read or assigned, and the calling frame.
Observer = Callable[[torch.Tensor, torch.Tensor | None, FrameType], None]

GRAD = vars(torch._C.TensorBase)["grad"]  # the attribute itself, which is not observed
_CLASSES = torch.nn.Parameter, ShardedTensor
_MACHINERY = "teson.", "torch._", "torch.fx."  # our own code, and torch's compiler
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
