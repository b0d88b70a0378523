"""Transfers between the ranks of a replica, and sums along the lane tree."""

from __future__ import annotations

import ctypes
from collections.abc import Callable, Sequence

import torch

_WORD = 4  # The transports carry floats.
_SEND, _RECEIVE, _BROADCAST, _REDUCE = range(4)  # TesonTransfer::Kind
_LINE_BROADCAST, _LINE_REDUCE, _SEND_LAST, _RECEIVE_LAST = range(4, 8)


class Transfer(ctypes.Structure):
    """TesonTransfer of engines/transfers.h."""

    _fields_ = [
        ("data", ctypes.c_void_p),
        ("elements", ctypes.c_size_t),
        ("peer", ctypes.c_int),
        ("kind", ctypes.c_uint8),
        ("on_device", ctypes.c_bool),
    ]


class Transfers:
    """Those that run at one time. Both sides name them in the same order."""

    def __init__(self) -> None:
        self.afterwards: list[Callable[[], object]] = []
        self._calls: list[Transfer] = []
        self._memory: list[torch.Tensor] = []

    def send(self, data: torch.Tensor, peer: int) -> None:
        """`data` is flat."""
        self._add(_padded(data), peer, _SEND)

    def receive(self, data: torch.Tensor, peer: int) -> None:
        """`data` is whole floats, or the end of a `buffer_for`."""
        self._add(data, peer, _RECEIVE)

    def broadcast(self, data: torch.Tensor, root: int) -> None:
        """All ranks call it: the root as it would `send`, the others as they would `receive`."""
        self._add(_padded(data), root, _BROADCAST)

    def reduce(self, data: torch.Tensor, root: int) -> None:
        """All ranks call it with fp32 values, which it overwrites: at the root with their sum."""
        self._add(data, root, _REDUCE)

    def line_broadcast(self, data: torch.Tensor, root: int) -> None:
        """Like `broadcast`, among the ranks with the same place in their tensor-parallel groups.

        It follows `send` and `receive`, so the root may pass on what it receives."""
        self._add(data, root, _LINE_BROADCAST)

    def line_reduce(self, data: torch.Tensor, root: int) -> None:
        """Like `reduce`, among the same ranks as `line_broadcast`."""
        self._add(data, root, _LINE_REDUCE)

    def send_last(self, data: torch.Tensor, peer: int) -> None:
        """Sends fp32 values once `line_reduce` has summed them."""
        self._add(data, peer, _SEND_LAST)

    def receive_last(self, data: torch.Tensor, peer: int) -> None:
        self._add(data, peer, _RECEIVE_LAST)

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

    def _add(self, data: torch.Tensor, peer: int, kind: int) -> None:
        self._memory.append(data)
        words = -(-data.nbytes // _WORD)
        self._calls.append(Transfer(data.data_ptr(), words, peer, kind, not data.is_cpu))


def _padded(data: torch.Tensor) -> torch.Tensor:
    """Returns a copy if its last word would reach beyond its storage."""
    if padding := -data.nbytes % _WORD:
        end = data.storage_offset() * data.itemsize + data.nbytes + padding
        if end > data.untyped_storage().nbytes():
            return buffer_for(data.nbytes, data.device).view(data.dtype).copy_(data)
    return data


def buffer_for(size: int, device: torch.device) -> torch.Tensor:
    memory = torch.empty(size + -size % _WORD, dtype=torch.uint8, device=device)
    return memory[:size] if size % _WORD else memory


def cut_across_slices(
    own: torch.Tensor, owners: Sequence[int], rank: int, length: int, transfers: Transfers
) -> list[torch.Tensor]:
    """Cuts a vector into pieces of that `length`, and returns those that begin in the `own` slice.

    The `owners` hold equal slices, in that order. Only the ends of pieces that straddle slices
    travel, so the last piece is whole once the `transfers` are complete."""
    size = len(own)
    pieces: list[torch.Tensor] = []
    ends = []
    for index, owner in enumerate(owners):
        begin = index * size
        straddling = min(-begin % length, size)
        taker = owners[(begin - begin % length) // size]
        if rank == owner and straddling < size:
            pieces += torch.split(own[straddling:], length)
        if rank == owner and straddling:
            transfers.send(own[:straddling], taker)
        elif rank == taker and straddling:
            ends.append(transfers.receive_like(straddling, own, owner))
    if ends:
        transfers.afterwards.append(lambda: pieces.append(torch.cat([pieces.pop(), *ends])))
    return pieces


def tree_sum(terms: list[torch.Tensor], out: torch.Tensor | None = None) -> torch.Tensor:
    """In fp32."""
    if len(terms) == 1:
        return terms[0].float() if out is None else out.copy_(terms[0])
    middle = 1 << (len(terms) - 1).bit_length() - 1
    return torch.add(tree_sum(terms[:middle]), tree_sum(terms[middle:]), out=out)


def zeros(count: int, device: torch.device) -> torch.Tensor:
    """A term that takes no memory."""
    return torch.zeros((), device=device).expand(count)
