"""Reads the elements of tensors of any layout, and sums them up for comparisons."""

from __future__ import annotations

import collections
import ctypes
from collections.abc import Iterable
from typing import Any

import torch

from teson.program import hash_function

from .sharded_tensor import ShardedTensor, full_tensor

SMALL_BYTES = 1 << 16  # A copy of so many takes less time than a few operators.


def is_ordinary(value: Any) -> bool:
    """Whether `value` is a plain dense tensor or parameter, with its elements in this process."""
    if type(value) not in (torch.Tensor, torch.nn.Parameter) or value.layout != torch.strided:
        return False
    return not (value.is_meta or value.is_nested or value.is_quantized)


def dense(tensor: torch.Tensor) -> torch.Tensor:
    """Returns the tensor as a contiguous dense tensor. A sharded tensor is gathered."""
    return full_tensor(tensor.detach()).to_dense().resolve_conj().resolve_neg().contiguous()


def checksums(tensors: Iterable[torch.Tensor]) -> list[int]:
    """Returns a checksum of each tensor, computed on its device. Any bit flip changes the sum."""
    sums: list[int] = []
    owned: dict[int, ShardedTensor] = {}
    # Small tensors that are alike are summed together. A batch has its tensors by index.
    batches: dict[object, dict[int, torch.Tensor]] = collections.defaultdict(dict)
    for index, tensor in enumerate(tensors):
        sums.append(0)
        local: torch.Tensor | None = tensor
        if isinstance(tensor, ShardedTensor) and tensor.is_local:
            owned[index] = tensor
            local = tensor.local()
        if local is None or not local.numel():
            continue
        is_small = is_ordinary(local) and local.nbytes < SMALL_BYTES
        # torch's sum is faster only where it has several threads to share the work.
        if _is_plain_memory(local) and (is_small or torch.get_num_threads() == 1):
            total = hash_function("teson_checksum")(local.data_ptr(), local.nbytes)
            sums[index] = ctypes.c_int64(total).value
            continue
        batches[(local.shape, local.dtype, local.device) if is_small else index][index] = local

    with torch.no_grad(), torch.autocast("cpu", enabled=False):
        by_batch = [_checksums_of_batch(list(each.values())) for each in batches.values()]
    # The sums on a device are fetched in one copy, since each copy makes the host wait.
    on_device = [each for each in by_batch if not each.is_cpu]
    copied = iter(torch.cat(on_device).tolist() if on_device else ())
    for batch, found in zip(batches.values(), by_batch):
        for index, value in zip(batch, found.tolist() if found.is_cpu else copied):
            sums[index] = value
    if owned:
        by_rank = next(iter(owned.values())).backing.group.barrier(sums)
        for index, tensor in owned.items():
            total = sum(by_rank[owner][index] for owner in tensor.backing.owners)
            sums[index] = ctypes.c_int64(total).value  # It wraps, as the sum of the whole does.
    return sums


def _is_plain_memory(tensor: torch.Tensor) -> bool:
    """Whether the tensor is contiguous in host memory, without a lazy conjugation or negation."""
    if not (is_ordinary(tensor) and tensor.is_cpu and tensor.is_contiguous()):
        return False
    return tensor.data_ptr() != 0 and not (tensor.is_conj() or tensor.is_neg())


def _checksums_of_batch(tensors: list[torch.Tensor]) -> torch.Tensor:
    """Adds up the 64-bit words of each tensor, and the bytes that are left over."""
    count = len(tensors)
    data = (torch.stack(tensors) if count > 1 else dense(tensors[0])).reshape(-1)
    if data.storage_offset() % 8 or data.stride(0) != 1:
        data = data.clone(memory_format=torch.contiguous_format)
    rows = data.view(torch.uint8).view(count, -1)
    size = rows.shape[1] // 8 * 8
    if not size:
        return rows.sum(1)
    sums = rows[:, :size].flatten().view(torch.int64).view(count, -1).sum(1)
    return sums if size == rows.shape[1] else sums + rows[:, size:].sum(1)
