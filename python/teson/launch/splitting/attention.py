"""Gives attention all tokens of some heads (Jacobs et al., "DeepSpeed Ulysses", 2023).

The model's own attention function then runs with its own mask, so padding, packing and sliding
windows need no support here.
"""

from __future__ import annotations

import functools
from typing import Any, NamedTuple

import torch
from torch import Tensor

from teson.launch import Refusal
from teson.launch.compat import SPLIT_MODELS, Original

from . import group
from .split_tensor import TOKENS

KEYWORD = "teson_sequence"  # A block passes the keywords that it does not know on to attention.
_HEADS = 2


class Sequence(NamedTuple):
    """What attention must know of the whole sequence."""

    length: int
    positions: Tensor | None  # FlashAttention finds packed sequences by these.
    stand_in: Original | None = None  # It takes the place of attention during a check.


@functools.cache
def adapt() -> None:
    """Lets every attention function of transformers recognize the call of a split block."""
    path = "transformers.modeling_utils:AttentionInterface.get_interface"
    find = SPLIT_MODELS.original(path)

    def get_interface(*arguments: object, **keywords: object) -> Original:
        return functools.partial(_attend, find(*arguments, **keywords))

    SPLIT_MODELS.replace(path, get_interface)


def _attend(
    attention: Original,
    module: torch.nn.Module,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    *others: object,
    **keywords: Any,
) -> Any:
    """The inputs are (batch, heads, tokens, size). The output has its tokens before its heads."""
    sequence = keywords.pop(KEYWORD, None)
    if sequence is None:
        return attention(module, query, key, value, *others, **keywords)
    if not group.current.cuts_layers and key.size(1) % group.current.size:
        heads = key.size(1)
        raise Refusal(
            f"--context-parallel {group.current.size} does not divide the model's {heads} "
            f"key/value heads; the highest degree that does is {heads & -heads}"
        )
    if sequence.stand_in:
        return sequence.stand_in(query, key, value), None
    if group.current.cuts_layers:  # The inputs are some heads of all tokens already.
        return attention(module, query, key, value, *others, **keywords)
    if keywords.get("position_ids") is not None:
        keywords["position_ids"] = sequence.positions
    if torch.is_autocast_enabled(value.device.type):  # Attention would cast them after the trip.
        query = query.to(value.dtype)
        key = key.to(value.dtype)
    inputs = [each.transpose(1, 2) for each in (query, key, value)]
    inputs = [each.transpose(1, 2) for each in _exchange(inputs, sequence.length, True)]
    output = attention(module, *inputs, *others, **keywords)[0]
    return _exchange([output], sequence.length, False)[0], None


@torch.library.custom_op("teson::exchange_heads", mutates_args=())
def _exchange(tensors: list[Tensor], length: int, gathers_tokens: bool) -> list[Tensor]:
    """Trades all heads of some tokens for some heads of all tokens, or the reverse."""
    ranks = group.current
    results = _allocate(tensors, length, gathers_tokens)

    def by_rank(tensor: Tensor, has_all_tokens: bool) -> tuple[Tensor, ...]:
        if has_all_tokens:
            return torch.split(tensor, ranks.sizes(length), TOKENS)
        return tensor.chunk(ranks.size, _HEADS)

    ranks.all_to_all(
        (by_rank(tensor, not gathers_tokens), by_rank(result, gathers_tokens))
        for tensor, result in zip(tensors, results)
    )
    return results


def _allocate(tensors: list[Tensor], length: int, gathers_tokens: bool) -> list[Tensor]:
    ranks = group.current
    results = []
    for tensor in tensors:
        batch, tokens, heads, size = tensor.shape
        own = ranks.sizes(length)[ranks.rank]
        if tokens != (own if gathers_tokens else length):
            raise ValueError(f"its attention takes {tokens} tokens from another sequence")
        shape = (length, heads // ranks.size) if gathers_tokens else (own, heads * ranks.size)
        results.append(tensor.new_empty(batch, *shape, size))
    return results


def _remember(ctx: Any, inputs: tuple[list[Tensor], int, bool], output: object) -> None:
    _, ctx.length, ctx.gathers_tokens = inputs


def _backward(context: Any, gradients: list[Tensor]) -> tuple[list[Tensor], None, None]:
    return _exchange(gradients, context.length, not context.gathers_tokens), None, None


_exchange.register_fake(_allocate)
_exchange.register_autograd(_backward, setup_context=_remember)
