"""Runs an item on all ranks of a group."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, nullcontext
from typing import TypeVar

import torch

from teson.launch import Refusal
from teson.launch.runtime import process
from teson.launch.state.values import leaves_of

from . import group
from .split_tensor import SplitTensor

T = TypeVar("T")


def run_split(function: Callable[[], T], roots: Iterable[torch.nn.Module], trains: bool) -> T:
    """Calls `function` with the tokens split in the kept modules `roots`. It is a collective."""
    ranks = group.current
    ranks.item = object()
    try:
        with _splitting(roots) as has_model:
            if trains and not has_model:
                raise Refusal(
                    f"{group.current.option} splits the blocks of a model of transformers, but the "
                    "script trains none. Use --shards instead"
                )
            value = function()
        for leaf in leaves_of(value):
            if isinstance(leaf, SplitTensor):
                leaf.parts.whole()
        return value
    except (MemoryError, torch.OutOfMemoryError) as error:
        # A replicated actor would give this error to its caller, while the other ranks still wait.
        process.worker().fail(error)
    finally:
        ranks.item = None
        ranks.wait()


def _splitting(roots: Iterable[torch.nn.Module]) -> AbstractContextManager[bool]:
    if "transformers.modeling_utils" not in sys.modules:
        return nullcontext(False)
    from .models import splitting

    return splitting(roots)
