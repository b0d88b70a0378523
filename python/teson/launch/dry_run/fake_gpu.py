"""Lets a script for GPUs run on a CPU, with parameters that have shapes but no memory.

All that is computed from a parameter is a fake tensor too. The data stays real, so the script's
loaders and masks work as usual.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn
from torch._subclasses.fake_tensor import FakeTensorMode
from torch.overrides import TorchFunctionMode
from torch.utils.weak import WeakIdKeyDictionary

from teson.launch.compat import FAKE_TENSORS, Original

# Autocast runs these in fp32 on a GPU, but not on a CPU, so the tensors that they save are larger.
_FP32_ON_GPUS = (
    "layer_norm group_norm softmax.int log_softmax.int softplus pow.Tensor_Scalar exp log rsqrt"
).split()
# A real parameter maps to the fake one that has replaced it, and each fake one to None.
_fakes: Any = WeakIdKeyDictionary()


def parameters() -> list[Tensor]:
    return [each for each, fake in list(_fakes.items()) if fake is None]


class _OnCpu(TorchFunctionMode):
    def __torch_function__(
        self, function: Callable[..., Any], _: object, args: Any = (), kwargs: Any = None
    ) -> Any:
        kwargs = dict(kwargs or {})
        if function in (Tensor.cuda, Tensor.pin_memory):
            return args[0]
        if function is Tensor.to:
            args = tuple(map(_moved, args))
        if "device" in kwargs:
            kwargs["device"] = _moved(kwargs["device"])
        return function(*args, **kwargs)


def _moved(device: object) -> object:
    is_gpu = isinstance(device, (str, torch.device)) and str(device).startswith("cuda")
    return "cpu" if is_gpu else device


def install() -> None:
    """Takes effect for the rest of the process."""
    FAKE_TENSORS.check()
    mode = FakeTensorMode(allow_non_fake_inputs=True)

    def make_fake(_module: nn.Module, _name: str, real: Any) -> Any:
        if real is None or real.is_meta:
            return None
        if getattr(real, "fake_mode", None) is mode:
            _fakes[real] = None
            return None
        if real not in _fakes:
            with mode:
                fake = nn.Parameter(torch.empty(real.shape, dtype=real.dtype), real.requires_grad)
            vars(fake).update(vars(real))
            _fakes[real] = fake
            _fakes[fake] = None
        return _fakes[real]

    @FAKE_TENSORS.wrap("torch:autocast.__init__")
    def autocast(
        original: Original, self: object, device_type: str, *rest: Any, **more: Any
    ) -> None:
        original(self, _moved(device_type), *rest, **more)

    @FAKE_TENSORS.wrap("torch.nn.functional:scaled_dot_product_attention")
    def attention(original: Original, *arguments: object, **keywords: object) -> object:
        keywords.pop("dropout_p", None)  # With dropout, a CPU would store the attention matrix.
        return original(*arguments, **keywords)

    @FAKE_TENSORS.wrap("torch.utils:swap_tensors")
    def convert(_original: Original, parameter: Tensor, converted: Tensor) -> None:
        parameter.data = converted  # Module.to() cannot swap a tensor that has weak references.

    for name in _FP32_ON_GPUS:
        torch.library.register_autocast(f"aten::{name}", "cpu", torch.float32)
    nn.modules.module.register_module_parameter_registration_hook(make_fake)
    _OnCpu().__enter__()  # type: ignore[no-untyped-call]
