"""Provides what native code needs from torch on a GPU (cuda::TorchCalls in teson/cuda/gpu.h).

Native code links no libtorch, whose ABI changes with every release. Native code calls CUDA or HIP
directly for copies, events and its own kernels, and calls this module for the rest.
"""

from __future__ import annotations

from typing import Any

import torch

from teson.common.devices import tensor_at
from teson.launch.runtime import native
from teson.launch.runtime.process import Process

from .sharded_compile import never_compile


class TorchCalls:
    """The callbacks. A stream is passed as its native handle, or None for the default stream."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._backend: Any = getattr(torch, device.type)
        self._side_streams: dict[int | None, torch.Stream] = {}
        self._memory: dict[int, torch.Tensor] = {}

    def table(self, process: Process) -> native.TorchCalls:
        callbacks = []
        for name, kind in native.TORCH_CALLS.items():
            method = getattr(self, name)
            never_compile(method)  # A compiled function may have called the native code.
            callbacks.append(kind(process.callback(method)))
        return native.TorchCalls(*callbacks)

    def current_stream(self) -> int:
        return torch._C._cuda_getCurrentRawStream(self._device.index)

    def new_stream(self, has_high_priority: bool) -> int:
        """Returns a new stream's handle. torch's highest priority is -3; scripts use 0 and -1."""
        stream = self._backend.Stream(self._device, priority=-3 if has_high_priority else 0)
        handle: int = stream.cuda_stream
        self._side_streams[handle] = stream
        return handle

    def allocate(self, size: int, is_pinned: bool, stream: int | None, owner: Any) -> int:
        device = "cpu" if is_pinned else self._device
        with self._on(stream):
            memory = torch.empty(size, dtype=torch.uint8, device=device, pin_memory=is_pinned)
        owner[0] = id(memory)
        self._memory[id(memory)] = memory
        return memory.data_ptr()

    def free(self, owner: int) -> None:
        del self._memory[owner]

    def add(self, left: int, right: int, elements: int, stream: int | None) -> None:
        total = tensor_at(left, elements, torch.float32, self._device)
        with self._on(stream):
            total.add_(tensor_at(right, elements, torch.float32, self._device))

    def digest_rows(
        self,
        words: int,
        scratch: int,
        keys: int,
        rows: int,
        width: int,
        digests: int,
        stream: int | None,
    ) -> None:
        key = self._integers(keys, 2, width)
        whole = self._integers(words, rows, width)
        upper = self._integers(scratch, rows, width)
        with self._on(stream):
            upper.copy_(whole).bitwise_right_shift_(32).mul_(key[1])
            whole.mul_(key[0]).add_(upper)
            self._integers(digests, rows, 1).copy_(whole.sum(-1, keepdim=True))

    def _integers(self, address: int, rows: int, width: int) -> torch.Tensor:
        return tensor_at(address, rows * width, torch.int64, self._device).view(rows, width)

    def _on(self, stream: int | None) -> Any:
        """Makes `stream` current. A stream that is not from `new_stream` is current already."""
        return self._backend.stream(self._side_streams.get(stream))
