"""A module's tensors, as both ends of a transfer see them."""

from __future__ import annotations

import functools
import os
from collections.abc import Iterable
from typing import Any

import torch

from teson.common.encoding.arrays import MEMORY

from ..journal import checksum as hash_of
from ..journal import checksum_at

State = dict[str, Any]
EXTRA_STATE = "_extra_state"  # torch's key for the result of `get_extra_state`
_WORDS_PER_PART = 1 << 19


def state_of(module: torch.nn.Module) -> State:
    """Returns the state_dict, with the parameters themselves."""
    return module.state_dict(keep_vars=True)


def is_extra(name: str, value: object) -> bool:
    """Whether an entry of a state_dict is other than a parameter or a buffer."""
    return not isinstance(value, torch.Tensor) or name.endswith(EXTRA_STATE)


def tensors_of(state: State) -> dict[str, torch.Tensor]:
    return {name: value for name, value in state.items() if not is_extra(name, value)}


def name_of(dtype: torch.dtype) -> str:
    return str(dtype).removeprefix("torch.")


def memory_of(tensor: torch.Tensor) -> memoryview:
    """Views a contiguous CPU tensor, which the caller must keep alive."""
    return MEMORY[tensor.data_ptr() : tensor.data_ptr() + tensor.nbytes]


def checksum(tensor: torch.Tensor, on_cpu: bool = False) -> int:
    """Hashes the tensor's bytes on its own device. CPUs and GPUs give the same result.

    `on_cpu` chooses another hash, which only a CPU computes, and several times as fast."""
    if on_cpu:
        dense = tensor.detach().cpu().contiguous()
        return checksum_at(dense.data_ptr(), dense.nbytes)
    data = tensor.detach().contiguous().view(-1).view(torch.uint8)
    if len(data) % 4 or data.storage_offset() % 4:
        data = torch.cat([data, data.new_zeros(-len(data) % 4)])
    if not len(data):
        return 0
    factors = _factors(data.device)
    # With words of 64 bits, the products would lose most of a change in their highest bits.
    parts = torch.split(data.view(torch.int32), _WORDS_PER_PART)
    sums = torch.stack([(part.long() * factors[: len(part)]).sum() for part in parts])
    return hash_of(repr(sums.tolist()).encode())


@functools.cache
def _factors(device: torch.device) -> torch.Tensor:
    """Returns odd pseudo-random numbers. In a plain sum, small updates could cancel each other."""
    numbers = torch.arange(1, _WORDS_PER_PART + 1, device="cpu")
    for multiplier in (0x2545F4914F6CDD1D, 0x5851F42D4C957F2D):
        numbers *= multiplier
        numbers ^= numbers >> 29
    return (numbers | 1).to(device)


def gpu_among(devices: Iterable[torch.device]) -> torch.device | None:
    """Returns the first GPU, unless the user has turned NCCL off."""
    if os.environ.get("TESON_HOST_STAGING") == "1":
        return None
    return next((device for device in devices if device.type == "cuda"), None)


def identity_of(gpu: torch.device) -> str:
    return f"{os.uname().nodename} {torch.cuda.get_device_properties(gpu).uuid}"
