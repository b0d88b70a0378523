"""Tells which hooks for saved tensors are active, such as those of activation checkpointing."""

from __future__ import annotations

import contextvars
from typing import Any

import torch

from teson.launch.compat import TORCH_SHARDED, TORCH_SINCE_2_8, Original

_TORCH_TELLS = TORCH_SINCE_2_8.is_met()
# torch 2.7 cannot tell, so this variable has the pack and unpack hooks that this thread has
# entered, the innermost first.
_entered: contextvars.ContextVar[tuple[Any, ...]] = contextvars.ContextVar("hooks", default=())


def active_hooks() -> Any:
    """Returns the pack and the unpack hook, or None."""
    if _TORCH_TELLS:
        return torch._C._autograd._top_saved_tensors_default_hooks(False)
    return next(iter(_entered.get()), None)


if not _TORCH_TELLS:

    @TORCH_SHARDED.wrap("torch._C._autograd:_push_saved_tensors_default_hooks")
    def _push(original: Original, *hooks: object) -> None:
        original(*hooks)
        _entered.set((hooks, *_entered.get()))

    @TORCH_SHARDED.wrap("torch._C._autograd:_pop_saved_tensors_default_hooks")
    def _pop(original: Original) -> None:
        original()
        _entered.set(_entered.get()[1:])
