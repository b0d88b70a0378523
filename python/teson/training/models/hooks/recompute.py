"""train.recompute for an eager module: activation checkpointing of its blocks."""

from __future__ import annotations

import functools
import random
import sys
from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch.utils.checkpoint import checkpoint

from teson.training.models import calling

from .units import children_of, is_block


def recompute_blocks(
    root: torch.nn.Module, averaged: Iterable[torch.Tensor], count: int | None = None
) -> None:
    """Checkpoints the first `count` blocks, or all.

    Leaves out blocks with an averaged buffer, which a second call would update again.
    """
    calling.disable_cache(calling.transformers_models(root))
    changing = {id(buffer) for buffer in averaged}
    blocks: dict[torch.nn.Module, None] = {}

    def visit(name: str, module: torch.nn.Module) -> None:
        if not is_block(name, module):
            for child in children_of(name, module):
                visit(*child)
        elif list(module.parameters()) and changing.isdisjoint(map(id, module.buffers())):
            blocks[module] = None

    visit("", root)
    if not blocks:
        print(
            "teson: train.recompute finds no block to checkpoint (docs/guides/own_model.md)",
            flush=True,
        )
    for block in list(blocks)[:count]:
        if not getattr(block, "gradient_checkpointing", False):
            block.forward = _checkpointed(block.forward)


def _checkpointed(forward: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(forward)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        if not torch.is_grad_enabled():
            return forward(*args, **kwargs)
        # checkpoint restores only torch's generators.
        numpy = sys.modules.get("numpy")
        is_compiling = torch.compiler.is_compiling()
        states = None if is_compiling else (random.getstate(), numpy and numpy.random.get_state())

        def run(*values: Any) -> Any:
            if states is not None:
                random.setstate(states[0])
                if numpy is not None:
                    numpy.random.set_state(states[1])
            return forward(*values[: len(args)], **dict(zip(kwargs, values[len(args) :])))

        # Only positional tensors are checked for changes in place, and tell the device.
        return checkpoint(run, *args, *kwargs.values(), use_reentrant=False)

    return wrapper
