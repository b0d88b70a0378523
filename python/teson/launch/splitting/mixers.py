"""Runs a *mixer* on all tokens, while the rest of its block stays split.

A mixer is a child of a block that needs all tokens, such as a convolution, linear attention, or
experts with a capacity or a balancing loss. Every rank computes the whole mixer and keeps its own
tokens of the result, so the ranks' gradients add up as those of any other layer do.
"""

from __future__ import annotations

import functools
from contextlib import AbstractContextManager, ExitStack
from typing import Any

import torch
from torch import Tensor, nn

from teson.launch.compat import SPLIT_TORCH, Original
from teson.moe import experts

from . import attention, group
from .block_call import BlockCall, shared_random_numbers
from .split_tensor import TOKENS
from .tensor_plan import all_tokens


def gathering(mixer: nn.Module) -> AbstractContextManager[object]:
    """Lets the module gather its tokens in each call of its block that names it as the mixer."""
    return SPLIT_TORCH.overriding(mixer, forward=functools.partial(_run, mixer, mixer.forward))


@torch.compiler.disable  # type: ignore[untyped-decorator]
def _run(mixer: nn.Module, forward: Original, /, *arguments: Any, **keywords: Any) -> Any:
    sequence = attention.running_here()
    if sequence is None or sequence.mixer is not mixer:
        return forward(*arguments, **keywords)
    attention.expect_no_recomputation(sequence, mixer)
    call = BlockCall(mixer, arguments, keywords)
    hidden = all_tokens(call.hidden, sequence.length)
    others = call.map_tokens(functools.partial(_whole, sequence.length))
    others.pop(attention.KEYWORD, None)
    with attention.within(None), shared_random_numbers(hidden.device), ExitStack() as stack:
        count_once(stack)
        output = call.run(forward, hidden, others)
    whole = output if isinstance(output, Tensor) else output[0]
    if whole.shape[:2] != hidden.shape[:2]:
        raise ValueError(f"its {type(mixer).__name__} does not return a value for each token")
    own = group.current.own_part(whole, TOKENS).clone(memory_format=torch.contiguous_format)
    return own if isinstance(output, Tensor) else type(output)((own, *output[1:]))


def count_once(stack: ExitStack) -> None:
    """Until `stack` closes, experts get all tokens on every rank, so only the first rank counts."""
    if group.current.rank:
        stack.callback(setattr, experts.current, "routing", experts.current.routing)
        experts.current.routing = None


def _whole(length: int, own: Tensor, dim: int) -> Tensor:
    rows = own.movedim(dim, 0)
    whole = all_tokens(rows.reshape(1, len(rows), -1), length)
    return whole.view(length, *rows.shape[1:]).movedim(0, dim)
