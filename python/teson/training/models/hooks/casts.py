"""Keeps autocast's bf16 copies of weights out of the tensors that are saved for backward.

Together those copies would be a whole model on every rank. Backward casts the weights again.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

import torch


def recasting(parameters: Iterable[torch.Tensor]) -> torch.autograd.graph.saved_tensors_hooks:
    known = {id(parameter) for parameter in parameters}

    def pack(tensor: torch.Tensor) -> Callable[[], torch.Tensor]:
        base = tensor if tensor._base is None else tensor._base
        node: Any = base.grad_fn
        if type(node).__name__ == "ToCopyBackward0" and base._version == 0:
            weight = getattr(node.next_functions[0][0], "variable", None)
            if weight is not None and id(weight) in known and _is_plain_cast(base, weight, tensor):
                return _cast_again(weight, tensor)
        return _keep(tensor)

    return torch.autograd.graph.saved_tensors_hooks(pack, lambda unpack: unpack())


def _is_plain_cast(base: torch.Tensor, weight: torch.Tensor, view: torch.Tensor) -> bool:
    return base.device == weight.device and base.is_contiguous() and base.dtype == view.dtype


def _cast_again(weight: torch.Tensor, view: torch.Tensor) -> Callable[[], torch.Tensor]:
    dtype, geometry = view.dtype, (view.shape, view.stride(), view.storage_offset())
    return lambda: weight.detach().to(dtype).as_strided(*geometry)


def _keep(tensor: torch.Tensor) -> Callable[[], torch.Tensor]:
    kept, version = tensor.detach(), tensor._version

    # Autograd skips its own check under saved-tensor hooks.
    def unpack() -> torch.Tensor:
        if kept._version != version:
            raise RuntimeError(
                f"a tensor of shape {tuple(kept.shape)} that the backward pass needs has been "
                "modified by an in-place operation"
            )
        return kept

    return unpack
