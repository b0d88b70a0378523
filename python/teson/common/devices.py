"""A worker's device, and tensors over the library's memory on it."""

from __future__ import annotations

import ctypes
import os
import pathlib
import runpy
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch

STAGED_BYTES = 32 << 20


def open_device(name: str) -> torch.device:
    device = torch.device(name)
    if device.type not in ("cpu", "cuda") and not hasattr(torch, device.type):
        # The Python half of the backend lies beside its library.
        plugin = pathlib.Path(os.environ["TESON_DEVICE_PLUGIN"])
        runpy.run_path(str(plugin.with_suffix(".py")), run_name="__main__")
    return device


def has_nondeterministic_attention() -> bool:
    """Whether attention without a mask may ignore torch's switch for deterministic algorithms.

    On an MI300 or MI350, AOTriton 0.11 may choose a backward kernel that adds atomically."""
    if not torch.version.hip:
        return False
    release = tuple(int(number) for number in torch.__version__.split(".")[:2])
    if not (2, 9) <= release < (2, 13) or not torch.cuda.is_available():
        return False
    architecture: str = torch.cuda.get_device_properties(0).gcnArchName
    return architecture.startswith(("gfx942", "gfx950"))


def tensor_at(
    address: int, elements: int, dtype: torch.dtype, device: torch.device
) -> torch.Tensor:
    """A tensor with a storage of its own over memory that it does not own."""
    size = elements * dtype.itemsize
    if not size:
        return torch.empty(0, dtype=dtype, device=device)
    if device.type == "cpu":
        return torch.frombuffer((ctypes.c_ubyte * size).from_address(address), dtype=dtype)
    storage: Any = torch._C._construct_storage_from_data_pointer(address, device, size)
    return torch.empty(0, dtype=dtype, device=device).set_(storage, 0, (elements,), (1,))


def start_fetch(tensors: Sequence[torch.Tensor]) -> Callable[[], list[torch.Tensor]]:
    """Starts to copy tensors to host memory, and returns a function that returns the copies.

    That function waits once for each GPU, and not for kernels that are queued in between."""
    copies = [each.to("cpu", non_blocking=each.is_cuda) for each in tensors]
    gpus = {each.device for each in tensors if each.is_cuda}
    events = [torch.cuda.current_stream(gpu).record_event() for gpu in gpus]

    def finish() -> list[torch.Tensor]:
        for event in events:
            event.synchronize()
        return copies

    return finish


def host_chunks(tensor: torch.Tensor) -> Iterator[torch.Tensor]:
    """Yields a contiguous tensor's bytes in host memory. Those of a GPU pass through torch's cache
    of pinned buffers, and each chunk is copied while the caller reads the one before it."""
    if not tensor.is_cuda:
        yield tensor.cpu()
        return
    arrived: list[torch.Tensor] = []
    data = tensor.as_strided((tensor.numel(),), (1,)).view(torch.uint8)
    for chunk in torch.split(data, STAGED_BYTES):
        arriving = chunk.to("cpu", non_blocking=True)
        yield from arrived
        torch.cuda.current_stream().synchronize()
        arrived = [arriving]
    yield from arrived
