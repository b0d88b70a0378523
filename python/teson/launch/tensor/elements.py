"""Reads the elements of tensors of any layout, and sums them up for comparisons."""

from __future__ import annotations

import collections
import ctypes
import functools
from collections.abc import Iterable, Iterator
from typing import Any

import numpy
import torch

from teson.program import hash_function

from .sharded_tensor import ShardedTensor, full_tensor

SMALL_BYTES = 1 << 16  # A copy of so many takes less time than a few operators.
_ROW_WORDS = 1 << 16  # This is part of the definition of `hashes`.
_ROWS_AT_ONCE = 32  # On a device, their products take 16 MiB.


def is_ordinary(value: Any) -> bool:
    """Whether `value` is a plain dense tensor or parameter, with its elements in this process."""
    if type(value) not in (torch.Tensor, torch.nn.Parameter) or value.layout != torch.strided:
        return False
    return not (value.is_meta or value.is_nested or value.is_quantized)


def dense(tensor: torch.Tensor) -> torch.Tensor:
    """Returns the tensor as a contiguous dense tensor. A sharded tensor is gathered."""
    return full_tensor(tensor.detach()).to_dense().resolve_conj().resolve_neg().contiguous()


def checksums(tensors: Iterable[torch.Tensor]) -> list[int]:
    """Returns a checksum of each tensor, computed on its device. Any bit flip changes the sum.

    It is quick enough for every step, but ignores the order of the elements: see `hashes`."""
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


def hashes(tensors: Iterable[torch.Tensor]) -> list[int]:
    """Returns a hash of each tensor's bytes in their order, whatever its device and its shards.

    The 32-bit words form rows. The hash is the sum of all words, each multiplied by a key of its
    column and a key of its row. Checkpoints store it. All shards must make the call."""
    tensors = list(tensors)
    keys = functools.cache(lambda device: _column_keys().to(device, non_blocking=True))
    sums: dict[torch.device, list[torch.Tensor]] = collections.defaultdict(list)
    rows: dict[torch.device, list[tuple[int, int]]] = collections.defaultdict(list)
    owned: dict[int, ShardedTensor] = {}
    for index, tensor in enumerate(tensors):
        local: torch.Tensor | None = tensor
        place = 0
        if isinstance(tensor, ShardedTensor) and tensor.is_local:
            owned[index] = tensor
            local = tensor.local()
            place = 0 if local is None else tensor.backing.owners.index(tensor.backing.group.rank)
        if local is None or not local.numel():
            continue
        words = _words_of(local)
        for row, column, block in _blocks_of(words, first=place * len(words)):
            sums[words.device].append(_dot(block, keys(words.device)[column:][: block.size(1)]))
            rows[words.device] += ((index, row + each) for each in range(len(block)))

    totals = [0] * len(tensors)
    for device, parts in sums.items():
        for (index, row), value in zip(rows[device], torch.cat(parts).tolist()):
            totals[index] += value * _key(_ROW_WORDS + row)
    totals = [ctypes.c_int64(each).value for each in totals]
    if owned:
        by_rank = next(iter(owned.values())).backing.group.barrier(totals)
        for index, tensor in owned.items():
            totals[index] = sum(by_rank[owner][index] for owner in tensor.backing.owners)
    return [ctypes.c_int64(each).value for each in totals]


def _dot(words: torch.Tensor, keys: torch.Tensor) -> torch.Tensor:
    if type(words) is torch.Tensor and words.is_cpu:  # NumPy is ten times as fast as torch here.
        return torch.from_numpy(numpy.einsum("ij,j->i", words.numpy(), keys.numpy()))
    return (words * keys).sum(1)


def _key(number: Any) -> Any:
    """Returns SplitMix64's output for a number or an array of uint64, with its last bit set."""
    mask = (1 << 64) - 1
    mixed = (number + 1) * 0x9E3779B97F4A7C15 & mask
    mixed = (mixed ^ mixed >> 30) * 0xBF58476D1CE4E5B9 & mask
    mixed = (mixed ^ mixed >> 27) * 0x94D049BB133111EB & mask
    return mixed ^ mixed >> 31 | 1


@functools.cache
def _column_keys() -> torch.Tensor:
    return torch.from_numpy(_key(numpy.arange(_ROW_WORDS, dtype=numpy.uint64)).view(numpy.int64))


def _words_of(tensor: torch.Tensor) -> torch.Tensor:
    """Returns the tensor's bytes as int32. Zeros complete the last word."""
    data = dense(tensor).reshape(-1)
    if data.storage_offset() % 4 or data.stride(0) != 1:
        data = data.clone(memory_format=torch.contiguous_format)
    data = data.view(torch.uint8)
    if missing := -len(data) % 4:
        data = torch.cat([data, data.new_zeros(missing)])
    return data.view(torch.int32)


def _blocks_of(words: torch.Tensor, first: int) -> Iterator[tuple[int, int, torch.Tensor]]:
    """Cuts the words from number `first` on into matrices, each with its first row and column."""
    done = 0
    while left := len(words) - done:
        row, column = divmod(first + done, _ROW_WORDS)
        width = min(_ROW_WORDS - column, left)
        count = min(left // width, _ROWS_AT_ONCE) if not column else 1
        yield row, column, words[done : done + count * width].view(count, width)
        done += count * width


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
