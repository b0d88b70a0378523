"""Gives a compiled graph ordinary tensors in the place of sharded ones."""

from __future__ import annotations

from typing import Any, Callable

import torch

from teson.launch import Refusal

from .sharded_tensor import WRITTEN_IN_ITEM, ShardedTensor, full_tensor


class _Gather(torch.autograd.Function):
    @staticmethod
    def forward(context: Any, parameter: torch.Tensor) -> torch.Tensor:
        context.set_materialize_grads(False)
        return full_tensor(parameter).data  # with a version counter of its own

    @staticmethod
    def backward(_: Any, *gradients: torch.Tensor) -> torch.Tensor:
        return gradients[0]


def call_gathered(graph: Callable[..., Any], *arguments: Any) -> Any:
    """Gathers the arguments for this call only. The backward pass gathers those it needs again."""
    sharded = dict.fromkeys(each for each in arguments if isinstance(each, ShardedTensor))
    if not sharded:
        return graph(*arguments)
    with torch.inference_mode(False):  # so that they count their changes
        gathered = {each: _Gather.apply(each) for each in sharded}  # type: ignore[no-untyped-call]
    origins = {_memory_of(values): each for each, values in gathered.items()}
    with _saving_sharded(origins):
        result = graph(*(gathered[x] if isinstance(x, ShardedTensor) else x for x in arguments))
    for tensor, values in gathered.items():
        if values._version and tensor.backing.group.in_wave:
            raise Refusal(WRITTEN_IN_ITEM)
        if values._version:  # All workers have made this change.
            tensor.detach().copy_(values.detach())
    return result


def _memory_of(tensor: torch.Tensor) -> int | None:
    is_plain = type(tensor) is torch.Tensor and tensor.layout == torch.strided
    return tensor.untyped_storage().data_ptr() if is_plain else None


def _saving_sharded(origins: dict[int | None, ShardedTensor]) -> Any:
    """Makes autograd save the `origins` of gathered memory. All else goes to the hooks that are
    active, such as those of activation checkpointing."""
    outer: Any = torch._C._autograd._top_saved_tensors_default_hooks(False)
    pack_other, unpack_other = outer or (torch.Tensor.detach, lambda tensor: tensor)

    def pack(tensor: torch.Tensor) -> Any:
        origin = origins.get(_memory_of(tensor))
        return pack_other(tensor) if origin is None else origin.laid_out_like(tensor)

    def unpack(saved: Any) -> Any:
        return full_tensor(saved) if isinstance(saved, ShardedTensor) else unpack_other(saved)

    return torch.autograd.graph.saved_tensors_hooks(pack, unpack)
