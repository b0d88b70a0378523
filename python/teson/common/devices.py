"""A worker's device, and tensors over the library's memory on it."""

from __future__ import annotations

import ctypes
import os
import pathlib
import runpy
from typing import Any

import torch


def open_device(name: str) -> torch.device:
    device = torch.device(name)
    if device.type not in ("cpu", "cuda") and not hasattr(torch, device.type):
        # The Python half of the backend lies beside its library.
        plugin = pathlib.Path(os.environ["TESON_DEVICE_PLUGIN"])
        runpy.run_path(str(plugin.with_suffix(".py")), run_name="__main__")
    return device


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
