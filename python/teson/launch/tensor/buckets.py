"""Groups small tensors, so that one operator serves many of them, as in DDP's reducer."""

from __future__ import annotations

import functools
import operator
from collections.abc import Sequence

import torch

from teson.common.devices import tensor_at

_VIEWED_BUFFERS_MAX = 16
_VIEWED_BUCKETS_MAX = 1024
_PLACEMENT = operator.attrgetter("layout", "device", "dtype")


@functools.lru_cache
def assign_buckets(sizes: tuple[int, ...], alignment: int, capacity: int) -> list[range]:
    """Divides the indices of a flat buffer's tensors into ranges, the *buckets*.

    A bucket is one tensor, or has at most `capacity` elements. A bucket has no padding inside, and
    so ends at any tensor whose size is not a multiple of `alignment`."""
    starts = []
    room = -1
    for index, size in enumerate(sizes):
        if size > room:
            starts.append(index)
            room = capacity
        room -= size
        if size % alignment:
            room = -1
    return list(map(range, starts, [*starts[1:], len(sizes)]))


@functools.lru_cache(_VIEWED_BUFFERS_MAX)
def vectors_at(
    address: int, sizes: tuple[int, ...], device: torch.device
) -> Sequence[torch.Tensor]:
    """Returns consecutive fp32 vectors over memory that they do not keep alive.

    The result is cached, since a view takes as long to make as a small copy, and a buffer usually
    keeps its address."""
    return torch.split(tensor_at(address, sum(sizes), torch.float32, device), list(sizes))


@functools.lru_cache(_VIEWED_BUCKETS_MAX)
def views_at(
    address: int, shapes: tuple[torch.Size, ...], device: torch.device
) -> list[torch.Tensor]:
    """Works like `vectors_at`, for the tensors of one bucket."""
    vectors = vectors_at.__wrapped__(address, tuple(shape.numel() for shape in shapes), device)
    return [vector.view(shape) for vector, shape in zip(vectors, shapes)]


def are_uniform(tensors: Sequence[torch.Tensor], device: torch.device) -> bool:
    """Whether all `tensors` are plain, strided tensors of one dtype on `device`.

    On CUDA, older versions of `_foreach_copy_` use the first destination's dtype for all tensors.
    """
    if not set(map(type, tensors)) <= {torch.Tensor, torch.nn.Parameter}:
        return False
    return set(map(_PLACEMENT, tensors)) == {(torch.strided, device, tensors[0].dtype)}
