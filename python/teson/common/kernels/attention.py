"""Gives deterministic attention cuDNN's kernels, for the shapes where they are the fastest.

In deterministic mode, torch's `scaled_dot_product_attention` takes FlashAttention-2. This module
replaces the GPU kernels of its two operators, so eager and compiled code both gain.
teson/cuda/cudnn_attention.h chooses the shapes, and has the backward pass.
"""

from __future__ import annotations

import ctypes
import functools
import warnings
from typing import Any

import torch
from torch import Tensor

from teson.program import LIBRARY

_FORWARD = "_scaled_dot_product_flash_attention"
_ALIGNMENT = 8  # in elements


class _Shape(ctypes.Structure):
    """cuda::AttentionShape"""

    _fields_ = (("sizes", ctypes.c_int64 * 5),)


class _Layout(ctypes.Structure):
    """cuda::AttentionLayout"""

    _fields_ = (
        ("shape", _Shape),
        ("strides", ctypes.c_int64 * 3 * 8),
        ("is_causal", ctypes.c_bool),
        ("is_fp16", ctypes.c_bool),
    )


class _Backward(ctypes.Structure):
    """cuda::AttentionBackward"""

    _fields_ = (
        ("layout", _Layout),
        ("tensors", ctypes.c_void_p * 8),
        ("log_sums", ctypes.c_void_p),
        ("scale", ctypes.c_float),
    )


@functools.cache
def use_cudnn_attention() -> object:
    """Replaces the kernels. Returns their registration, which the cache keeps alive."""
    if not torch.version.cuda or not hasattr(torch.library, "get_kernel"):
        return None
    registration: Any = torch.library.Library("aten", "IMPL")  # type: ignore[no-untyped-call]
    for name, kernel in ((_FORWARD, _forward), (f"{_FORWARD}_backward", _backward)):
        original = torch.library.get_kernel(f"aten::{name}", "CUDA")
        with warnings.catch_warnings(action="ignore"):  # torch warns of a replaced kernel.
            call = functools.partial(_call, kernel, original)
            registration.impl(name, call, "CUDA", with_keyset=True)
    return registration


@functools.cache
def _library() -> ctypes.CDLL:
    library = ctypes.CDLL(str(LIBRARY))
    library.teson_attention_takes.restype = ctypes.c_bool
    library.teson_attention_backward.restype = ctypes.c_char_p
    library.teson_attention_backward.argtypes = [ctypes.c_int, *[ctypes.c_void_p] * 4]
    return library


def _call(kernel: Any, original: Any, keys: object, *arguments: object, **options: object) -> Any:
    """Calls our `kernel`, and torch's if ours declines."""
    return kernel(*arguments, **options) or original.call_boxed(keys, *arguments, **options)


def _shape_for_cudnn(query: Tensor, key: Tensor, value: Tensor, dropout: float) -> _Shape | None:
    """Returns the shape of an attention that cuDNN takes, and otherwise None."""
    batch, heads, length, size = query.shape
    expected = (batch, key.shape[1], length, size)
    if dropout or key.shape != expected or value.shape != expected or not query.numel():
        return None
    shape = _Shape((batch, heads, key.shape[1], length, size))
    if not torch.backends.cuda.cudnn_sdp_enabled():  # type: ignore[no-untyped-call]
        return None
    is_taken = _library().teson_attention_takes(query.device.index, ctypes.byref(shape))
    return shape if is_taken else None


def _aligned(tensor: Tensor) -> Tensor:
    *outer, last = tensor.stride()
    has_rows = last == 1 and all(each > 0 and each % _ALIGNMENT == 0 for each in outer)
    if has_rows and tensor.storage_offset() % _ALIGNMENT == 0:
        return tensor
    return tensor.clone(memory_format=torch.contiguous_format)


def _empty_like(tensor: Tensor) -> Tensor:
    """Has the strides of FlashAttention's results, on which compiled code relies."""
    return torch.empty_like(tensor.transpose(1, 2)).transpose(1, 2)


def _forward(
    query: Tensor,
    key: Tensor,
    value: Tensor,
    dropout: float = 0.0,
    is_causal: bool = False,
    returns_mask: bool = False,
    *,
    scale: float | None = None,
) -> tuple[object, ...] | None:
    if returns_mask or not _shape_for_cudnn(query, key, value, dropout):
        return None
    found, log_sums, *_ = torch.ops.aten._scaled_dot_product_cudnn_attention(
        *map(_aligned, (query, key, value)), None, True, 0.0, is_causal, scale=scale
    )
    output = _empty_like(query)
    output = found if found.stride() == output.stride() else output.copy_(found)
    length = query.shape[2]
    # The generator's state is for dropout.
    state, unused = (query.new_empty(size, dtype=torch.uint64) for size in ((2,), ()))
    log_sums = log_sums.view(query.shape[:3])
    return output, log_sums, None, None, length, length, state, unused, query.new_empty(0)


def _backward(
    gradient: Tensor,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    output: Tensor,
    log_sums: Tensor,
    *others: Any,
    scale: float | None = None,
) -> tuple[Tensor, ...] | None:
    _, _, _, _, dropout, is_causal, _, _ = others
    if not (shape := _shape_for_cudnn(query, key, value, dropout)):
        return None
    results = tuple(map(_empty_like, (query, key, value)))
    tensors = [*map(_aligned, (query, key, value, output, gradient)), *results]
    log_sums = log_sums.contiguous()
    strides = tuple(each.stride()[:3] for each in tensors)
    call = _Backward(
        _Layout(shape, strides, is_causal, query.dtype == torch.float16),
        tuple(each.data_ptr() for each in tensors),
        log_sums.data_ptr(),
        query.shape[3] ** -0.5 if scale is None else scale,
    )
    size = _run(call, query.device, None)
    _run(call, query.device, query.new_empty(size, dtype=torch.uint8))
    return results


def _run(call: _Backward, device: torch.device, workspace: Tensor | None) -> int:
    """Returns the size of the workspace. With a `workspace`, it also runs the backward pass."""
    size = ctypes.c_int64()
    address = None if workspace is None else workspace.data_ptr()
    stream = torch.cuda.current_stream(device).cuda_stream
    if error := _library().teson_attention_backward(
        device.index, ctypes.byref(call), address, ctypes.byref(size), stream
    ):
        raise RuntimeError(
            f"{error.decode(errors='replace')}. With torch.backends.cuda.enable_cudnn_sdp(False), "
            "attention uses FlashAttention instead"
        )
    return size.value
