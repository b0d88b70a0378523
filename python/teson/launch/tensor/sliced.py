"""Tells which operators give the same bits on each slice of a tensor as on the whole tensor."""

from __future__ import annotations

import functools
import re

import torch
from torch._ops import OpOverload

_EXACT = re.compile(
    r"(_foreach_)?(clone|copy|_to_copy|fill|zero|(empty|zeros|ones|full)_like)_?\.",
)
_OVER_LISTS = re.compile(r"_foreach_(?!norm|max\.|powsum)|_fused_(adam|sgd|adagrad)")
_VECTOR = 64  # Every CPU's vector loop takes a divisor of this many elements at a time.
_GRAIN = 32768  # This number matches at::internal::GRAIN_SIZE.


def runs_by_slice(func: OpOverload, tensor: torch.Tensor, slices: int) -> bool:
    """Whether running `func` on each slice gives the bits of the whole tensor's result.

    A CPU may round differently in the tail of a vector loop, so on a CPU there must be no tail."""
    is_exact, is_pointwise = _kind_of(func)
    if is_exact or not is_pointwise:
        return is_exact
    return tensor.is_cuda or not any(map(_has_tail, (tensor.numel(), tensor.numel() // slices)))


@functools.cache
def _kind_of(func: OpOverload) -> tuple[bool, bool]:
    is_pointwise = torch.Tag.pointwise in func.tags or bool(_OVER_LISTS.match(func.__name__))
    is_random = torch.Tag.nondeterministic_seeded in func.tags
    return bool(_EXACT.match(func.__name__)), is_pointwise and not is_random


def _has_tail(elements: int) -> bool:
    threads = min(torch.get_num_threads(), -(-elements // _GRAIN))
    return elements % (_VECTOR * threads) != 0
