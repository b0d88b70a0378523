"""Point-to-point transfers between the ranks of a replica, and sums along the lane tree."""

from __future__ import annotations

import ctypes
from typing import Callable

import torch

_WORD = 4  # The transports carry floats.


class Transfer(ctypes.Structure):
    """TesonTransfer of engines/transfers.h."""

    _fields_ = [
        ("data", ctypes.c_void_p),
        ("elements", ctypes.c_size_t),
        ("stage", ctypes.c_size_t),
        ("peer", ctypes.c_int),
        ("is_send", ctypes.c_bool),
        ("on_device", ctypes.c_bool),
    ]


class Transfers:
    """Those that run at one time. Both sides name them in the same order."""

    def __init__(self) -> None:
        self.afterwards: list[Callable[[], object]] = []
        self._calls: list[Transfer] = []
        self._memory: list[torch.Tensor] = []

    def send(self, data: torch.Tensor, peer: int, stage: int = 0) -> None:
        """`data` is flat. If it is still to be received, it lies in a `buffer_for`."""
        end = (int(data.storage_offset()) + len(data)) * data.element_size()
        if end + -end % _WORD > data.untyped_storage().nbytes():
            data = buffer_for(data.nbytes, data.device).view(data.dtype).copy_(data)
        self._add(data, stage, peer, is_send=True)

    def receive(self, data: torch.Tensor, peer: int, stage: int = 0) -> None:
        """`data` is whole floats, or the end of a `buffer_for`."""
        self._add(data, stage, peer, is_send=False)

    def receive_like(self, count: int, like: torch.Tensor, peer: int) -> torch.Tensor:
        """Returns where `count` elements of that dtype will be."""
        data = buffer_for(count * like.itemsize, like.device).view(like.dtype)
        self.receive(data, peer)
        return data

    @property
    def count(self) -> int:
        return len(self._calls)

    def calls(self) -> tuple[ctypes.Array[Transfer], ctypes.c_size_t]:
        return (Transfer * self.count)(*self._calls), ctypes.c_size_t(self.count)

    def complete(self) -> None:
        """They have ended."""
        for call in self.afterwards:
            call()

    def _add(self, data: torch.Tensor, stage: int, peer: int, is_send: bool) -> None:
        self._memory.append(data)
        words, on_device = -(-data.nbytes // _WORD), data.device.type != "cpu"
        self._calls.append(Transfer(data.data_ptr(), words, stage, peer, is_send, on_device))


def buffer_for(size: int, device: torch.device) -> torch.Tensor:
    return torch.empty(size + -size % _WORD, dtype=torch.uint8, device=device)[:size]


def tree_sum(terms: list[torch.Tensor], out: torch.Tensor | None = None) -> torch.Tensor:
    """In fp32."""
    if len(terms) == 1:
        return terms[0].float() if out is None else out.copy_(terms[0])
    middle = 1 << (len(terms) - 1).bit_length() - 1
    return torch.add(tree_sum(terms[:middle]), tree_sum(terms[middle:]), out=out)


def zeros(count: int, device: torch.device) -> torch.Tensor:
    """A term that takes no memory."""
    return torch.zeros((), device=device).expand(count)
