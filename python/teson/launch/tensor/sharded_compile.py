"""Gives a compiled graph ordinary tensors in place of sharded tensors."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import nullcontext
from typing import Any

import torch

from .saved_hooks import active_hooks
from .sharded_tensor import ShardedTensor, full_tensor


class _Gather(torch.autograd.Function):
    @staticmethod
    def forward(context: Any, parameter: torch.Tensor) -> torch.Tensor:
        context.set_materialize_grads(False)
        return full_tensor(parameter).data  # `.data` has a version counter of its own.

    @staticmethod
    def backward(_: Any, *gradients: torch.Tensor) -> torch.Tensor:
        return gradients[0]


def call_gathered(graph: Callable[..., Any], *arguments: Any, frees: bool, compares: bool) -> Any:
    """Calls `graph` with its sharded arguments gathered.

    With `frees`, the gathered tensors are freed, and the backward pass gathers them again. With
    `compares`, values are compared to find in-place changes that no version counter sees."""
    sharded = dict.fromkeys(each for each in arguments if isinstance(each, ShardedTensor))
    if not sharded:
        return graph(*arguments)
    with torch.inference_mode(False):  # Inference tensors have no version counter.
        gathered = {each: _Gather.apply(each) for each in sharded}
    origins = {memory_of(values): each for each, values in gathered.items()}
    before = {each: values.detach().clone() for each, values in gathered.items() if compares}
    with _saving_sharded(origins) if frees else nullcontext():
        result = graph(*(gathered[x] if isinstance(x, ShardedTensor) else x for x in arguments))
    for tensor, values in gathered.items():
        is_same = not compares or torch.allclose(values, before[tensor], 0, 0, equal_nan=True)
        if is_same and not values._version:
            continue
        if tensor.backing.group.in_wave:
            raise tensor.backing.group.written_alone(tensor.backing)
        tensor.detach().copy_(values.detach())  # All workers have made this change.
    return result


def never_compile(function: Callable[..., Any], with_callees: bool = True) -> None:
    """Keeps Dynamo from starting a graph in the function, at no cost to a call."""
    frames = torch._C._dynamo.eval_frame
    actions = frames._FrameAction
    skip = frames._FrameExecStrategy(
        actions.SKIP, actions.SKIP if with_callees else actions.DEFAULT
    )
    frames.set_code_exec_strategy(function.__code__, skip)


def memory_of(tensor: torch.Tensor) -> int | None:
    is_plain = type(tensor) is torch.Tensor and tensor.layout == torch.strided
    return tensor.untyped_storage().data_ptr() if is_plain else None


def unchanged(saved: tuple[torch.Tensor, int]) -> torch.Tensor:
    """Returns a saved tensor, after the version check that autograd leaves to hooks."""
    if saved[0]._version != saved[1]:
        raise RuntimeError(
            "a tensor that the backward pass needs has been modified by an in-place operation; "
            "modify a clone()"
        )
    return saved[0]


def _saving_sharded(origins: dict[int | None, ShardedTensor]) -> Any:
    """Makes autograd save the sharded `origins` in place of gathered tensors.

    All other tensors go to the active hooks, such as the hooks of activation checkpointing."""
    outer = active_hooks()
    pack_other, unpack_other = outer or (lambda each: (each.detach(), each._version), unchanged)

    def pack(tensor: torch.Tensor) -> Any:
        origin = origins.get(memory_of(tensor))
        return pack_other(tensor) if origin is None else origin.laid_out_like(tensor)

    def unpack(saved: Any) -> Any:
        return full_tensor(saved) if isinstance(saved, ShardedTensor) else unpack_other(saved)

    return torch.autograd.graph.saved_tensors_hooks(pack, unpack)
