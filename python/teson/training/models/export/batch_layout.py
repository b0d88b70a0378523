"""Lays the tensors of a batch out in the one buffer that is a graph's input."""

from __future__ import annotations

import ctypes
import hashlib
from collections.abc import Callable, Mapping
from typing import Any

import torch

from .program import Unsupported

_ALIGNMENT = 64


def map_tensors(batch: Any, function: Callable[[torch.Tensor], Any]) -> Any:
    """Rebuilds a batch of dicts, tuples and lists with other things in its tensors' places."""
    if isinstance(batch, torch.Tensor):
        return function(batch)
    if isinstance(batch, Mapping):
        # Keys are visited in sorted order, so theirs need not be the same in all batches.
        mapped = {key: map_tensors(batch[key], function) for key in sorted(batch, key=str)}
        items = {key: mapped[key] for key in batch}
        is_encoding = type(batch).__name__ in ("BatchEncoding", "BatchFeature")
        return type(batch)(items) if is_encoding else items  # type: ignore[call-arg]
    if isinstance(batch, (tuple, list)):
        parts = [map_tensors(part, function) for part in batch]
        return type(batch)(*parts) if hasattr(batch, "_fields") else type(batch)(parts)
    if batch is None or isinstance(batch, (bool, int, float, str)):
        return batch
    raise Unsupported(f"batches hold a {type(batch).__name__}, which is no tensor")


def tensors_of(batch: Any) -> list[torch.Tensor]:
    tensors: list[torch.Tensor] = []
    map_tensors(batch, tensors.append)
    return tensors


def signature(batch: Any) -> str:
    """Is equal for batches that one graph serves: "(float32[8, 64], int64[8])"."""
    if isinstance(batch, torch.Tensor):
        return f"{str(batch.dtype).removeprefix('torch.')}{list(batch.shape)}"
    if isinstance(batch, Mapping):
        items = (f"{key}: {signature(batch[key])}" for key in sorted(batch, key=str))
        return "{" + ", ".join(items) + "}"
    if isinstance(batch, (tuple, list)):
        has_tensor = any(isinstance(part, torch.Tensor) for part in batch)
        return _brief("(" + ", ".join(map(signature, batch)) + ")", 400 if has_tensor else 120)
    return _brief(repr(batch), 120)


def _brief(text: str, length_max: int) -> str:
    """Signatures appear in messages, and a batch may hold raw text."""
    if len(text) <= length_max:
        return text
    return f"{text[:40]}… #{hashlib.sha256(text.encode()).hexdigest()[:12]}"


def offsets_of(tensors: list[torch.Tensor]) -> list[int]:
    """Where each tensor starts, in bytes, and then where the buffer ends."""
    offsets = [0]
    for tensor in tensors:
        offsets.append(offsets[-1] + (tensor.nbytes // _ALIGNMENT + 1) * _ALIGNMENT)
    return offsets


def pack(batch: Any, expected: str, address: int, suggests_hooks: bool = True) -> None:
    """Copies a batch into the buffer of the graph that was exported for `expected`."""
    if (found := signature(batch)) != expected:
        raise ValueError(
            f"this batch is {found}, but the model was compiled for {expected}. Pad all batches "
            "to one shape" + (', or resume with train.route = "hooks"' if suggests_hooks else "")
        )
    tensors = tensors_of(batch)
    for tensor, offset in zip(tensors, offsets_of(tensors)):
        dense = tensor.detach().cpu().resolve_conj().resolve_neg().contiguous()
        ctypes.memmove(address + offset, dense.data_ptr(), dense.nbytes)
