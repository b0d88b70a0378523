"""Calls the GPU kernels of teson/cuda/cross_entropy.h, which need no fp32 copy of bf16 logits."""

from __future__ import annotations

import ctypes
import functools
from typing import Any

import torch
from torch import Tensor

from teson.program import LIBRARY

_ALIGNMENT = 16  # in bytes


class _Logits(ctypes.Structure):
    """cuda::Logits"""

    _fields_ = (("arrays", ctypes.c_void_p * 4), ("numbers", ctypes.c_int64 * 3))


@functools.cache
def _library() -> ctypes.CDLL:
    library = ctypes.CDLL(str(LIBRARY))
    for name, pointers in {"load": 0, "losses": 3, "gradients": 4}.items():
        function = getattr(library, f"teson_cross_entropy_{name}")
        function.restype = ctypes.c_char_p
        function.argtypes = [ctypes.c_int, *[ctypes.c_void_p] * pointers]
    return library


def can_load(device: torch.device) -> bool:
    """Compiles the kernels, if that has not been done."""
    return _library().teson_cross_entropy_load(device.index) is None


def takes(logits: Tensor, targets: Tensor) -> bool:
    return (
        type(logits) is type(targets) is Tensor
        and (logits.dtype, targets.dtype) == (torch.bfloat16, torch.int64)
        and not logits.is_cpu
    )


def losses(logits: Tensor, targets: Tensor, ignored: int) -> tuple[Tensor, Tensor]:
    """Returns each row's loss, and the statistics of the rows that `gradients` needs."""
    found = logits.new_empty(len(logits), dtype=torch.float32)
    statistics = found.new_empty(2, len(logits))
    _launch(_library().teson_cross_entropy_losses, logits, targets, ignored, statistics, found)
    return found, statistics


def gradients(
    logits: Tensor, targets: Tensor, ignored: int, statistics: Tensor, scales: Tensor
) -> Tensor:
    """Returns the gradient of the logits. `scales` is the gradient of the losses."""
    found = logits.new_empty(logits.shape)
    kernel = _library().teson_cross_entropy_gradients
    _launch(kernel, logits, targets, ignored, statistics, scales.contiguous(), found)
    return found


def _launch(
    kernel: Any, logits: Tensor, targets: Tensor, ignored: int, statistics: Tensor, *others: Tensor
) -> None:
    if not logits.is_contiguous() or logits.data_ptr() % _ALIGNMENT:
        logits = logits.clone(memory_format=torch.contiguous_format)
    arrays = logits, targets.contiguous(), *statistics.contiguous()
    call = _Logits(tuple(map(Tensor.data_ptr, arrays)), (*logits.shape, ignored))
    stream = torch._C._cuda_getCurrentRawStream(logits.device.index)
    if error := kernel(
        logits.device.index, ctypes.byref(call), *map(Tensor.data_ptr, others), stream
    ):
        raise RuntimeError(f"the fused cross entropy has failed: {error.decode(errors='replace')}")
