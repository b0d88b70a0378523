"""Gives bf16 activations to a Trainer that has asked for FSDP or DeepSpeed, with any sharding.

Under autocast alone, embeddings are in fp32, and so is the residual stream that activation
checkpointing saves. Like FSDP, this module rounds the stream where the stream enters a block. The
embeddings themselves must stay in fp32, since a model may write other parameters into the
embeddings, such as a soft prompt.
"""

from __future__ import annotations

import functools
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch

from teson.launch.compat import BLOCKS
from teson.launch.tensor.sharded_compile import never_compile

_CALL = "transformers.modeling_layers:GradientCheckpointingLayer.__call__"
_is_rounding = False


@contextmanager
def bf16_activations(args: Any) -> Iterator[None]:
    """Rounds each transformer block's input within the `with` block, if `args` ask for that."""
    global _is_rounding
    is_asked = getattr(args, "_teson_translated", False) and args.bf16 and not args.torch_compile
    if is_asked:
        _patch_blocks()
    outer = _is_rounding
    _is_rounding = bool(is_asked)
    try:
        yield
    finally:
        _is_rounding = outer


@functools.cache
def _patch_blocks() -> None:
    original = BLOCKS.original(_CALL)

    @functools.wraps(original)
    def call(block: torch.nn.Module, *inputs: Any, **keywords: Any) -> Any:
        if not torch.compiler.is_compiling() and _is_rounding and inputs:
            inputs = _rounded(inputs[0]), *inputs[1:]
        return original(block, *inputs, **keywords)

    never_compile(call, with_callees=False)
    never_compile(_rounded)
    BLOCKS.replace(_CALL, call)


def _rounded(stream: object) -> object:
    if not isinstance(stream, torch.Tensor) or not torch.is_autocast_enabled(stream.device.type):
        return stream
    # Until this autocast ends, each use of a weight has its own cast, as plain_weights.py needs.
    torch.set_autocast_cache_enabled(False)
    if stream.dtype != torch.float32:
        return stream
    return stream.to(torch.get_autocast_dtype(stream.device.type))
