"""Replaces the `forward` of one of torch's layers for the length of an item.

Outside items, TorchScript and the exporters find the layer as torch has defined it.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Callable

import torch

from teson.launch.compat import TORCH


@contextmanager
def replacing_forward(layer: type[torch.nn.Module], forward: Callable[..., Any]) -> Iterator[None]:
    """A `forward` that the script has put there, before or meanwhile, stays."""
    path = f"torch.nn:{layer.__name__}.forward"
    original = layer.forward
    if getattr(original, "__globals__", None) is vars(sys.modules[layer.__module__]):
        never_compile(forward, with_callees=False)  # That is how Dynamo treats the original.
        TORCH.replace(path, forward)
    try:
        yield
    finally:
        if layer.forward is forward:
            TORCH.replace(path, original)


def never_compile(function: Callable[..., Any], with_callees: bool = True) -> None:
    """Keeps Dynamo from starting a graph in the function, at no cost to a call."""
    frames = torch._C._dynamo.eval_frame
    actions = frames._FrameAction
    skip = frames._FrameExecStrategy(
        actions.SKIP, actions.SKIP if with_callees else actions.DEFAULT
    )
    frames.set_code_exec_strategy(function.__code__, skip)
