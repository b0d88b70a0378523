"""Checks on a few tokens that a block can be split in a given way, before its first split call.

A comparison with the unsplit block is not enough, since rounding hides a weak convolution, or one
that starts at zero. So the block also runs with a NaN in one token, and without its attention. The
NaN spreads through any operator that mixes tokens, whatever its weights and its dtype.
"""

from __future__ import annotations

import copy
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from teson.launch import Refusal
from teson.launch.compat import SPLIT_TORCH, Original
from teson.launch.runtime import randomness
from teson.moe import experts

from . import group
from .block_call import BlockCall
from .split_tensor import TOKENS, gathered

_OWN_TOKENS = 7  # a number that no model has for anything else
# These arguments describe the packing of the whole sequence.
_PACKING = "cu_seq_lens_q", "cu_seq_lens_k", "max_length_q", "max_length_k", "seq_idx"
_READS_VALUES = "item tolist nonzero unique __bool__ __int__ __index__ __float__".split()
_DRAWS = "rand rand_like randn randint bernoulli bernoulli_ uniform_".split()
_ERRORS = RuntimeError, ValueError, TypeError, LookupError, AttributeError, AssertionError


def obstacle_of(call: BlockCall, forward: Original) -> str | None:
    """Returns why the block cannot be split, or "". Returns None if its weights are not finite.

    All ranks of the group must call it. It leaves no trace in the script's state."""
    with _without_traces(call.block):
        sample = _sample_of(call)
        try:
            with _evaluating(call.block):
                expected = _first(sample.run(forward, sample.hidden.clone(), sample.arguments))
            if not expected.isfinite().all():
                return None
            return _mixing(sample, forward) or _difference(sample, forward, expected)
        except (Refusal, torch.OutOfMemoryError):
            raise
        except _ERRORS as error:
            first_line = str(error).partition("\n")[0]
            return f"it fails on a part of the tokens ({first_line})"


def _first(output: Any) -> Tensor:
    return output if isinstance(output, Tensor) else output[0]


def _sample_of(call: BlockCall) -> BlockCall:
    """Returns the call for the first positions, with small random hidden states."""
    length = call.hidden.size(TOKENS)
    count = _OWN_TOKENS * group.current.size

    def first_tokens(tensor: Tensor, dim: int) -> Tensor:
        return tensor.index_select(dim, torch.arange(count, device=tensor.device) % length)

    sample = copy.copy(call)
    sample.arguments = call.map_tokens(first_tokens)
    for name, value in sample.arguments.items():
        if name.endswith("mask") and isinstance(value, Tensor) and value.ndim == 4:
            rows = first_tokens(value, 2) if value.size(2) == length else value
            sample.arguments[name] = first_tokens(rows, 3)
        elif name.endswith("mask") or name in _PACKING:
            sample.arguments[name] = None
    shape = len(call.hidden), count, *call.hidden.shape[2:]
    # The residual must not drown what the block adds to it.
    values = 0.02 * torch.randn(shape, device=call.hidden.device)
    sample.hidden = values.to(call.hidden.dtype)
    return sample


def _mixing(sample: BlockCall, forward: Original) -> str:
    """Returns how one token's result depends on other tokens outside attention, or ""."""

    def own_values(query: Tensor, key: Tensor, value: Tensor) -> Tensor:
        inputs = sum(each.mean((1, 3), keepdim=True) for each in (query, key, value))
        shape = *query.shape[:3], value.size(3)
        return inputs.to(value.dtype).expand(shape).transpose(1, 2).contiguous()  # type: ignore[union-attr]

    hidden, arguments = sample.split(own_values)
    middle = _OWN_TOKENS // 2
    hidden[:, middle] = torch.nan
    before = _tensors_in(sample.block)
    operators = _Operators()
    with operators:
        output = _first(sample.run(forward, hidden, arguments))
    if operators.obstacle:
        return operators.obstacle
    if _tensors_in(sample.block) != before:
        return "it keeps a tensor that it has computed from its tokens"
    output[:, middle] = 0
    if output.isnan().any():
        return "it mixes tokens outside the attention functions of transformers"
    return ""


class _Operators(TorchFunctionMode):
    """Finds the dependences on other tokens that no NaN shows."""

    obstacle = ""

    def __torch_function__(self, func: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        name = getattr(func, "__name__", "")
        # Ranks on different paths would gather their weights at different times.
        if name in _READS_VALUES or (func is torch.where and len(args) == 1):
            self.obstacle = "its path depends on its tokens, as with experts that run in a loop"
        elif func is torch.arange and len(result) == _OWN_TOKENS:
            self.obstacle = "it counts the positions of its tokens itself"
        elif name in _DRAWS and result.numel() % _OWN_TOKENS:
            self.obstacle = "it draws a random number for a whole sequence"
        return result


def _tensors_in(block: torch.nn.Module) -> list[tuple[int, int]]:
    """Returns the identity and the version of each buffer, and of each tensor in an attribute."""
    attributes = (value for each in block.modules() for value in vars(each).values())
    tensors = [each for each in (*block.buffers(), *attributes) if isinstance(each, Tensor)]
    return [(id(each), 0 if each.is_inference() else each._version) for each in tensors]


def _difference(sample: BlockCall, forward: Original, expected: Tensor) -> str:
    with _evaluating(sample.block):
        found = gathered(_first(sample.join(sample.run(forward, *sample.split()))))
    errors = (found - expected).float().flatten(TOKENS + 1).norm(dim=-1)
    sizes = expected.float().flatten(TOKENS + 1).norm(dim=-1)
    # Rounding may send a few tokens to other experts, but a wrong split changes most ranks' tokens.
    own = (errors / sizes.clamp(min=1e-30)).quantile(0.75).cpu()
    # The ranks must reach the same verdict, although a GPU's kernels may round differently.
    error = float(group.current.all_gather(own[None, None], group.current.size).max())
    is_exact = expected.itemsize >= 4 and not torch.is_autocast_enabled(expected.device.type)
    tolerance = 0.03 if not is_exact else 1e-4 if expected.is_cpu else 2e-3  # A GPU may use TF32.
    return "" if error <= tolerance else f"splitting changes its output by {100 * error:.2g} %"


@contextmanager
def _evaluating(block: torch.nn.Module) -> Iterator[None]:
    with ExitStack() as stack:
        for module in block.modules():
            stack.enter_context(SPLIT_TORCH.overriding(module, training=False))
        yield


@contextmanager
def _without_traces(block: torch.nn.Module) -> Iterator[None]:
    with ExitStack() as stack:
        stack.enter_context(torch.no_grad())
        stack.enter_context(randomness.seeded("the check of a split"))
        # Autocast would keep the weights that it casts here, which have no gradient.
        stack.callback(torch.set_autocast_cache_enabled, torch.is_autocast_cache_enabled())
        torch.set_autocast_cache_enabled(False)
        stack.callback(setattr, experts.current, "routing", experts.current.routing)
        experts.current.routing = None
        for module in block.modules():  # transformers records outputs with these hooks.
            stack.enter_context(SPLIT_TORCH.overriding(module, _forward_hooks={}))
        yield
