"""The Python half of the test device: what torch asks of a backend, and autocast."""

from __future__ import annotations

import contextlib
import types
from functools import partial
from typing import Any

import torch

IN_BF16 = ["linear", "matmul", "mm", "addmm", "bmm", "baddbmm", "conv1d", "conv2d"]
IN_BF16 += ["scaled_dot_product_attention"]
IN_FP32 = ["layer_norm", "group_norm", "nll_loss", "mse_loss"]


def run_in(dtype: torch.dtype, name: str, *args: Any, **kwargs: Any) -> Any:
    def cast(value: Any) -> Any:
        is_float = isinstance(value, torch.Tensor) and value.is_floating_point()
        return value.to(dtype) if is_float else value

    with torch.autocast("test", torch.bfloat16, enabled=False):
        keywords = {key: cast(value) for key, value in kwargs.items()}
        return getattr(torch.ops.aten, name).default(*map(cast, args), **keywords)


def histc(values: torch.Tensor, *args: Any, **kwargs: Any) -> torch.Tensor:
    """Unlike a CPU, a GPU also takes integers, as transformers' experts know."""
    return torch.histc(values.cpu().double(), *args, **kwargs).to(values.device, values.dtype)


class Stream(torch.Stream):
    """As in torch.cuda, with the native handle."""

    @property
    def cuda_stream(self) -> int:
        return self.stream_id


def current_handle(device: int) -> int:
    return torch.accelerator.current_stream(device).stream_id


def register() -> None:
    backend: Any = types.ModuleType("torch.test")
    backend.get_amp_supported_dtype = lambda: [torch.bfloat16]
    backend.is_available = lambda: True
    backend.device = lambda _: contextlib.nullcontext()
    backend.Stream = Stream
    torch._C._cuda_getCurrentRawStream = current_handle
    backend.stream = lambda stream: stream or contextlib.nullcontext()
    # The device draws from the CPU's generator.
    backend._is_in_bad_fork = lambda: False
    backend.manual_seed_all = backend.set_rng_state = lambda _: None
    backend.get_rng_state = torch.get_rng_state
    torch._register_device_module("test", backend)  # type: ignore[no-untyped-call]

    # Registrations last as long as these objects.
    library: Any = torch.library.Library
    backend.fallback = library("_", "IMPL", "AutocastPrivateUse1")
    backend.fallback.fallback(torch.library.fallthrough_kernel)
    backend.kernels = library("aten", "IMPL", "PrivateUse1")
    backend.kernels.impl("histc", histc)
    backend.casts = library("aten", "IMPL", "AutocastPrivateUse1")
    for dtype, names in ((torch.bfloat16, IN_BF16), (torch.float32, IN_FP32)):
        for name in names:
            backend.casts.impl(name, partial(run_in, dtype, name))


if __name__ == "__main__":
    register()
