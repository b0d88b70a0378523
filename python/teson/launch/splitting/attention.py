"""Gives attention all tokens of some heads (Jacobs et al., "DeepSpeed Ulysses", 2023).

The model's own attention function then runs with its own mask, so padding, packing and sliding
windows need no support here.
"""

from __future__ import annotations

import functools
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch
from torch import Tensor

from teson.launch import Refusal
from teson.launch.compat import SPLIT_MODELS, Original

from . import group
from .split_tensor import TOKENS

# Most blocks pass the keywords that they do not know on to attention, and so also to a
# recomputation of attention alone. In the other blocks, attention goes by `running`.
KEYWORD = "teson_sequence"
_HEADS = 2
_CHECKPOINT_FUNCTIONS_MAX = 16  # TRL makes a new one in every step.


class Sequence(NamedTuple):
    """What attention must know of the whole sequence."""

    length: int
    positions: Tensor | None  # FlashAttention finds packed sequences by these.
    cuts_layers: bool  # whether the block is under tensor parallelism
    mixer: torch.nn.Module | None  # the block's child that gets all tokens
    has_gradient: bool
    thread: int  # that runs the block


running: Sequence | None = None  # that of the running block, if the block is split
stand_in: Original | None = None  # During a check, it gets each attention function with its inputs.


@functools.cache
def adapt() -> None:
    """Lets every attention function of transformers recognize the call of a split block."""
    SPLIT_MODELS.check()
    path = "transformers.modeling_utils:AttentionInterface.get_interface"
    find = SPLIT_MODELS.original(path)

    def get_interface(*arguments: object, **keywords: object) -> Original:
        return functools.partial(_attend, find(*arguments, **keywords))

    SPLIT_MODELS.replace(path, get_interface)


@contextmanager
def within(sequence: Sequence | None) -> Iterator[None]:
    global running
    outer = running
    running = sequence
    try:
        yield
    finally:
        running = outer


def running_here() -> Sequence | None:
    """Another thread of the script may be running a model of its own."""
    if running is None or torch.compiler.is_compiling() or running.thread == threading.get_ident():
        return running
    return None


def expect_no_recomputation(sequence: Sequence, module: torch.nn.Module) -> None:
    """A recomputation of only a part of a block would not find the `running` sequence."""
    if sequence.has_gradient and not torch.is_grad_enabled():
        raise ValueError(f"its {type(module).__name__} alone has a reentrant recomputation")


@functools.lru_cache(_CHECKPOINT_FUNCTIONS_MAX)
def remembering(checkpoint: Original, may_compile: bool) -> Original:
    """Returns a function like `checkpoint`, whose recomputation has the same `running` sequence.

    It is the same object each time, since Dynamo guards it."""

    def run(sequence: Sequence | None, function: Original, *arguments: object) -> object:
        with within(sequence and sequence._replace(has_gradient=torch.is_grad_enabled())):
            return function(*arguments)

    def remember(function: Original, *arguments: object) -> object:
        if not torch.compiler.is_compiling():  # A graph has its recomputation built in.
            function = functools.partial(run, running, function)
        return checkpoint(function, *arguments)

    return remember if may_compile else torch.compiler.disable(remember)  # type: ignore[no-untyped-call]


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
    if stand_in:
        attention = functools.partial(stand_in, attention)
    has_keyword = KEYWORD in keywords
    sequence = keywords.pop(KEYWORD) if has_keyword else running_here()
    if sequence is None:
        return attention(module, query, key, value, *others, **keywords)
    if not has_keyword:
        expect_no_recomputation(sequence, module)
    if sequence.cuts_layers and query.size(2) != sequence.length:
        raise ValueError("the plan does not cut its attention")
    if not sequence.cuts_layers and key.size(1) % group.current.size:
        heads = key.size(1)
        raise Refusal(
            f"{group.current.option} {group.current.size} does not divide the model's {heads} "
            f"key/value heads; the highest degree that does is {heads & -heads}"
        )
    if sequence.cuts_layers:  # The inputs are some heads of all tokens already.
        return attention(module, query, key, value, *others, **keywords)
    if keywords.get("position_ids") is not None:
        keywords["position_ids"] = sequence.positions
    if torch.is_autocast_enabled(value.device.type):  # Attention would cast them after the trip.
        query = query.to(value.dtype)
        key = key.to(value.dtype)
    if by_head := _own_heads(module, query.size(1)):
        keywords = {name: by_head.get(id(each), each) for name, each in keywords.items()}
        module = _WithOwnHeads(module, by_head)  # type: ignore[assignment]
    inputs = [each.transpose(1, 2) for each in (query, key, value)]
    inputs = [each.transpose(1, 2) for each in _exchange(inputs, sequence.length, True)]
    output = attention(module, *inputs, *others, **keywords)[0]
    return _exchange([output], sequence.length, False)[0], None


def _own_heads(module: torch.nn.Module, heads: int) -> dict[int, Tensor]:
    """Returns this rank's part of each parameter with a number for each head, by its id.

    Attention sinks are such a parameter."""
    ranks = group.current
    found = (each for each in module._parameters.values() if each is not None)
    by_head = (each for each in found if each.shape == (heads,))
    return {id(each): each.chunk(ranks.size)[ranks.rank] for each in by_head}


class _WithOwnHeads:
    """Takes the place of a module in a call of its attention function."""

    def __init__(self, module: torch.nn.Module, by_head: dict[int, Tensor]) -> None:
        self._module = module
        self._by_head = by_head

    def __getattr__(self, name: str) -> object:
        value = getattr(self._module, name)
        return self._by_head.get(id(value), value)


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
