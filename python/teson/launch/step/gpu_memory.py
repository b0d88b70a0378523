"""Lets `.grad` use the memory of a step's sum, and tells a job that does not fit what would."""

from __future__ import annotations

import sys
import weakref
from collections.abc import Iterable
from typing import Any

import torch

from teson.common.devices import tensor_at
from teson.launch import Refusal

from .lane_memory import allocate

# Shares of a GPU's memory.
LARGE_GRADIENT_SHARE = 1 / 8
_STATE_SHARE_MAX = 0.6  # The rest is for activations.
# Storages, each of which keeps the sum alive.
_borrowed: weakref.WeakKeyDictionary[Any, torch.Tensor] = weakref.WeakKeyDictionary()


def capacity(device: torch.device) -> int:
    return int(torch.cuda.get_device_properties(device).total_memory)


def is_large(elements: int, device: torch.device) -> bool:
    return device.type == "cuda" and 4 * elements > LARGE_GRADIENT_SHARE * capacity(device)


def borrow(summed: torch.Tensor, dtype: torch.dtype) -> torch.Tensor:
    """Rounds a part of the sum to `dtype` in place, and returns it with a storage of its own."""
    gradient = tensor_at(summed.data_ptr(), summed.numel(), dtype, summed.device).view_as(summed)
    if dtype != summed.dtype:
        gradient.copy_(summed.to(dtype))
    _borrowed[gradient.untyped_storage()] = summed
    return gradient.detach()


def give_back() -> None:
    """Before the next step, moves the gradients that the script still holds to other memory."""
    for storage in list(_borrowed):
        storage._swap_data_ptr_(storage.clone())
    _borrowed.clear()


def check_room(device: torch.device, elements: int, advice: str) -> None:
    """Raises Refusal unless an fp32 gradient fits beside what is allocated."""
    try:
        allocate(elements, device)
    except torch.OutOfMemoryError:
        size = 4 * elements / 1e9
        raise Refusal(f"the GPU has no room for {size:.1f} GB of gradients. {advice}") from None


def check_host(tensors: Iterable[torch.Tensor], shards: int, usable: int) -> None:
    """Warns if the host has no room for a snapshot. It is taken to hold up to eight shards."""
    size = 3 * sum(each.nbytes for each in tensors if each.requires_grad) * min(8 / shards, 1)
    if size > usable:
        print(
            f"warning: a checkpoint or a replacement copies about {size / 1e9:.0f} GB of state (as "
            f"for AdamW) to host memory, but the job may use {usable / 1e9:.0f} GB; give it more",
            file=sys.stderr,
        )


def advice(tensors: Iterable[torch.Tensor], device: torch.device, shards: int) -> str:
    """Says what to do about a lack of memory."""
    sizes = [(each.nbytes, each.numel() * each.requires_grad) for each in tensors]

    def state(count: int) -> float:
        return sum(3 * size + 4 * n if n else size for size, n in sizes) / count

    enough = shards
    while state(enough) > _STATE_SHARE_MAX * capacity(device):
        enough *= 2
    found = (
        f"Weights, gradients and optimizer state (as for AdamW) take {state(shards) / 1e9:.1f}"
        f" of each GPU's {capacity(device) / 1e9:.1f} GB"
    )
    if enough == shards:
        return f"{found}; use smaller microbatches, activation checkpointing or more --shards"
    return f"{found}; with --shards {enough} they would take {state(enough) / 1e9:.1f} GB"
