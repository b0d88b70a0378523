"""Allocates gradient buffers on a GPU, lends them to `.grad`, and explains a lack of memory."""

from __future__ import annotations

import functools
import math
import mmap
import weakref
from collections.abc import Iterable
from contextlib import nullcontext
from typing import Any

import torch

from teson.launch import Refusal
from teson.launch.compat import TORCH_SWAPPING
from teson.launch.runtime.journals.mappings import MAP_NORESERVE
from teson.launch.tensor.layouts import Geometry
from teson.notices import Cost, show

from .rounds import LaneBuffer, Workers

_TOTALS_ELEMENTS = 16  # The step's totals follow the gradient in a buffer (train::GradientBuffer).
# The next four constants are fractions of a GPU's memory.
LARGE_GRADIENT_SHARE = 1 / 8
USABLE_SHARE = 0.9  # The rest is for fragmentation.
STATE_SHARE_MAX = 0.6  # The rest is for activations.
_NEARLY_FULL_SHARE = 0.75
# `give_back` needs torch 2.13. With an older torch, `.grad` has to be a copy of the sum.
CAN_BORROW = TORCH_SWAPPING.is_met()
# This dict maps each storage of a Loan to the lent buffer, and so keeps that buffer alive.
_borrowed: weakref.WeakKeyDictionary[Any, list[torch.Tensor]] = weakref.WeakKeyDictionary()
_copies: list[Any] = []  # the events that follow asynchronous copies to the host


def capacity(device: torch.device) -> int:
    return int(torch.cuda.get_device_properties(device).total_memory)


def is_large(elements: int, device: torch.device) -> bool:
    return device.type == "cuda" and 4 * elements > LARGE_GRADIENT_SHARE * capacity(device)


def is_nearly_full(device: torch.device) -> bool:
    return bool(_allocated_bytes(device)["current"] > _NEARLY_FULL_SHARE * capacity(device))


def _allocated_bytes(device: torch.device) -> Any:
    """Returns the "current" and the "peak" bytes, in less time than `memory_allocated` takes."""
    return torch.cuda.memory_stats_as_nested_dict(device)["allocated_bytes"]["all"]


class Loan:
    """Tensors within a gradient buffer, each with a storage of its own, for use as `.grad`.

    They can be made while the GPU is busy, since they hold no memory until `begin`."""

    def __init__(self, buffer: torch.Tensor, parts: dict[int, tuple[int, Geometry]]) -> None:
        """Each of the `parts` is an offset in `buffer`, and a dense layout."""
        self.address = buffer.data_ptr()
        self._buffers: list[torch.Tensor] = []
        self._tensors: dict[int, torch.Tensor] = {}
        device = buffer.device
        for key, (offset, (shape, strides, _, dtype)) in parts.items():
            storage: Any = torch._C._construct_storage_from_data_pointer(
                self.address + 4 * offset, device, math.prod(shape) * dtype.itemsize
            )
            _borrowed[storage] = self._buffers
            self._tensors[key] = buffer.new_empty(0, dtype=dtype).set_(storage, 0, shape, strides)

    def begin(self, buffer: torch.Tensor) -> dict[int, torch.Tensor]:
        """Returns the tensors. `buffer`, which is at `address`, lives as long as any of them."""
        self._buffers.append(buffer)
        return self._tensors


def give_back() -> None:
    """Before the next step, moves the gradients that the script still holds to other memory."""
    for storage, buffers in list(_borrowed.items()):
        if buffers:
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
    """Warns if the host has no room for a snapshot, assuming up to eight shards on the host."""
    size = 3 * sum(each.nbytes for each in tensors if each.requires_grad) * min(8 / shards, 1)
    if size > usable:
        show(
            Cost(
                f"a checkpoint or a replacement copies about {size / 1e9:.0f} GB of state (as "
                f"for AdamW) to host memory, but the job may use {usable / 1e9:.0f} GB; give it "
                "more"
            ),
            "warning",
        )


def state_bytes(tensors: Iterable[torch.Tensor]) -> int:
    """Returns the size of a replica's weights, gradients and optimizer state, as for AdamW."""
    return sum(3 * x.nbytes + 4 * x.numel() if x.requires_grad else x.nbytes for x in tensors)


def advice(tensors: Iterable[torch.Tensor], device: torch.device, shards: int) -> str:
    """Returns advice for the user on a lack of GPU memory."""
    total = state_bytes(tensors)

    def state(count: int) -> float:
        return total / count

    enough = shards
    while state(enough) > STATE_SHARE_MAX * capacity(device):
        enough *= 2
    found = (
        f"Weights, gradients and optimizer state (as for AdamW) take {state(shards) / 1e9:.1f}"
        f" of each GPU's {capacity(device) / 1e9:.1f} GB"
    )
    if enough == shards:
        return f"{found}; use smaller microbatches, activation checkpointing or more --shards"
    return f"{found}; with --shards {enough} they would take {state(enough) / 1e9:.1f} GB"


@functools.cache
def _own_stream(device: torch.device) -> torch.cuda.Stream | None:
    """Returns a stream for gradient buffers, or None unless torch's native CUDA allocator is used.

    That allocator caches blocks by stream. So the allocator never splits a gradient buffer for
    other tensors, one of which could outlive the pass, but still releases the buffer if memory runs
    out."""
    if device.type != "cuda" or torch.cuda.get_allocator_backend() != "native":
        return None
    # Streams of one priority come from a small pool, and scripts use 0 and -1.
    return torch.cuda.Stream(priority=-2)  # type: ignore[no-untyped-call]


def allocate(elements: int, device: torch.device) -> torch.Tensor:
    """Returns a gradient buffer with undefined values."""
    stream = _own_stream(device)
    while _copies:
        _copies.pop().synchronize()
    with torch.cuda.stream(stream) if stream else nullcontext():
        buffer = torch.empty(elements + _TOTALS_ELEMENTS, dtype=torch.float32, device=device)
    if stream:
        # The allocator waits only for a buffer's own stream before it unmaps an expandable segment.
        users = torch.cuda.current_stream()
        weakref.finalize(buffer.untyped_storage(), stream.wait_stream, users).atexit = False
    return buffer[:elements]


def to_host(buffer: torch.Tensor, pins: bool = False) -> torch.Tensor:
    """Returns a copy in host memory.

    With `pins`, the copy may be asynchronous: the next `allocate` waits for the copy to finish."""
    if pins and (stream := _own_stream(buffer.device)):
        stream.wait_stream(torch.cuda.current_stream())
        with torch.cuda.stream(stream):
            copy = buffer.to("cpu", non_blocking=True)
        _copies.append(stream.record_event())
        return copy
    # The copy gets its own mapping, since a worker's heap would never return this memory.
    pages = mmap.mmap(-1, buffer.nbytes, mmap.MAP_PRIVATE | MAP_NORESERVE)
    return torch.frombuffer(pages, dtype=buffer.dtype).copy_(buffer)


class LaneMemory:
    """Manages the lanes' gradient buffers for the native side (train::LaneMemory).

    A job needs room for one buffer on the GPU, and takes more buffers only from spare memory."""

    def __init__(self, workers: Workers, host_bytes: int) -> None:
        """`host_bytes` is this worker's share of the host's memory."""
        self._workers = workers
        self._device = workers.device
        self._host_bytes = host_bytes
        self.held: dict[int, torch.Tensor] = {}  # the native side's buffers, by address
        self._peak = 0
        self._transient = 0  # the most bytes that a pass has allocated and freed again

    def begin_step(self, elements: int, waves: int) -> None:
        """Sets the limit on buffers from `waves`, a replica's waves when no replica is missing.

        A replica that takes over a failed replica's items thus takes no more GPU buffers."""
        self.open = LaneBuffer(lambda: allocate(elements, self._device))
        self._buffers_max = waves.bit_length()

    def end_pass(self) -> None:
        """Updates `_transient` after a new peak. A reset would disturb the script's statistics."""
        if self._device.type == "cuda" and self._buffers_max > 1:
            allocated = _allocated_bytes(self._device)
            if allocated["peak"] != self._peak:
                self._peak = allocated["peak"]
                self._transient = max(self._transient, self._peak - allocated["current"])

    def hold(self, buffer: torch.Tensor) -> int:
        self.held[buffer.data_ptr()] = buffer
        return buffer.data_ptr()

    def free(self, address: int) -> None:
        del self.held[address]
        self.open.release()

    def offload_if_full(self, address: int) -> int | None:
        gradient = self.held[address]
        buffer = gradient.as_strided((len(gradient) + _TOTALS_ELEMENTS,), (1,))
        count = sum(not each.is_cpu for each in self.held.values())
        if count >= self._buffers_max:
            return self.hold(to_host(buffer))
        # Further buffers must leave their own size free, since later batches may be longer.
        if not buffer.is_cuda or (count + 1) * buffer.nbytes <= self._spare_bytes():
            return None
        size = (self._buffers_max - 1) * buffer.nbytes
        self._workers.warn_once(
            [".grad"],
            Cost(
                f"has partial sums that wait in host memory (up to {size / 1e9:.1f} GB a worker), "
                "since the GPU has little to spare. That is slower (docs/guides/launch_gpus.md)"
            ),
        )
        # torch rounds pinned memory up to a power of two, and caches that memory. The pinned
        # buffers may take half of `host_bytes`.
        return self.hold(to_host(buffer, pins=4 * size < self._host_bytes))

    def _spare_bytes(self) -> float:
        usable = torch.cuda.mem_get_info()[0] + torch.cuda.memory_reserved()
        return USABLE_SHARE * usable - torch.cuda.memory_allocated() - self._transient
