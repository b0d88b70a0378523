"""How the workers of a replica get each other's tensors.

They follow no schedule, since their items may take different paths through the model. A worker
that needs something *meets* the others: all say what they want, and the transfers that follow from
that run while they compute on. A worker that has finished keeps meeting until all have.
"""

from __future__ import annotations

import ctypes
import json
import weakref
from collections.abc import Sequence
from typing import Any, Callable, NamedTuple, Protocol

import torch
from torch.multiprocessing.reductions import StorageWeakRef

from . import Refusal, library

_WORD = 4  # The transports carry floats.
_PIECE_BYTES_MIN = 64 << 10
NOT_ALIKE = (
    "the workers of a replica have not made or changed the same tensors. With --shards, code that "
    "changes or copies weights must run on all workers alike; read them on one in job.once()"
)


class Block:
    """The bytes of a tensor and of its views. Only its owner has `data`."""

    def __init__(
        self, group: ShardGroup, owner: int, like: torch.Tensor, device: torch.device, data: Any
    ) -> None:
        self.group, self.owner, self.device, self.data = group, owner, device, data
        self.size, self.elements = like.nbytes, like.numel()
        self.placed_among = 0  # elements of the module in which it has been balanced
        self.is_replaced = False  # Its parameter has another by now.
        self.source: StorageWeakRef | None = None  # the ordinary memory that it has come from
        self.version = 0  # All workers count its writes.
        self.number = group.add(self)


class Part(NamedTuple):
    """A block, whose owner may first convert it from one dtype to another."""

    number: int
    cast: tuple[torch.dtype, ...] = ()


class Transfers:
    """Those of one meeting. Both sides name them in the same order."""

    def __init__(self) -> None:
        self.calls: list[library.Transfer] = []
        self.afterwards: list[Callable[[], object]] = []
        self._memory: list[torch.Tensor] = []

    def send(self, data: torch.Tensor, peer: int, stage: int = 0) -> None:
        """If `data` is still to be received, it lies in a `buffer_for`."""
        end = (int(data.storage_offset()) + len(data)) * data.element_size()
        if end + -end % _WORD > data.untyped_storage().nbytes():
            data = buffer_for(data.nbytes, data.device).view(data.dtype).copy_(data)
        self._add(data, stage, peer, is_send=True)

    def receive(self, data: torch.Tensor, peer: int, stage: int = 0) -> None:
        """`data` is whole floats, or the end of a `buffer_for`."""
        self._add(data, stage, peer, is_send=False)

    def _add(self, data: torch.Tensor, stage: int, peer: int, is_send: bool) -> None:
        self._memory.append(data)
        words, on_device = -(-data.nbytes // _WORD), data.device.type != "cpu"
        self.calls.append(library.Transfer(data.data_ptr(), words, stage, peer, is_send, on_device))


def buffer_for(size: int, device: torch.device) -> torch.Tensor:
    return torch.empty(size + -size % _WORD, dtype=torch.uint8, device=device)[:size]


class Reduction(Protocol):
    """Takes part in the meetings of a wave."""

    def offer(self) -> Any: ...
    def plan(self, offers: list[Any], are_done: list[bool], transfers: Transfers) -> None: ...
    def is_complete(self) -> bool: ...


class ShardGroup:
    def __init__(self, native: ctypes.CDLL, rank: int, size: int, check: Callable[[], None]):
        """`check` refuses callers that cannot meet."""
        self.rank, self.size = rank, size
        self.blocks: weakref.WeakValueDictionary[int, Block] = weakref.WeakValueDictionary()
        self.parameters = 0  # elements of the largest module that has been placed
        self.reduction: Reduction | None = None
        self.read_in_item: Callable[[Part], torch.Tensor] | None = None  # while there is one
        self.may_differ = False  # The running code may branch on the worker, as a callback does.
        self._native, self._check = native, check
        self._made = 0
        self._running: Transfers | None = None

    def add(self, block: Block) -> int:
        self._made += 1
        self.blocks[self._made] = block
        return self._made

    def pieces(self, count: int, itemsize: int, owner: int) -> dict[int, slice]:
        """By rank. Large tensors pass through all ranks, or the owner's link would carry a copy
        for each."""
        if self.size == 2 or count * itemsize < self.size * _PIECE_BYTES_MIN:
            return {owner: slice(0, count)}
        cuts = [count * rank // self.size // 64 * 64 for rank in range(self.size)] + [count]
        return {rank: slice(*cuts[rank : rank + 2]) for rank in range(self.size)}

    def request(self, parts: Sequence[Part]) -> dict[Part, torch.Tensor]:
        """Meets once. The bytes are there after `finish`."""
        return self._meet(parts, is_done=False, value=None)[0]

    def fetch(self, parts: Sequence[Part]) -> dict[Part, torch.Tensor]:
        found = self.request(parts)
        self.finish()
        return found

    def settle(self, value: Any = None) -> list[Any]:
        """Serves the others until all have come here. Returns everybody's `value`, as JSON."""
        while True:
            notes = self._meet((), is_done=True, value=value)[1]
            if all(note["done"] for note in notes):
                if any(note["made"] != self._made for note in notes):
                    raise Refusal(NOT_ALIKE)
                if self.reduction is None or self.reduction.is_complete():
                    break
        self.finish()
        return [note["value"] for note in notes]

    def expect_equal(self, value: Any) -> None:
        if any(each != value for each in self.settle(value)):
            raise Refusal(NOT_ALIKE)

    def finish(self) -> None:
        """Waits for the transfers of the last meeting."""
        transfers, self._running = self._running, None
        if transfers is not None:
            self._native.teson_script_wait_for_transfers()
            for call in transfers.afterwards:
                call()

    def _meet(
        self, parts: Sequence[Part], is_done: bool, value: Any
    ) -> tuple[dict[Part, torch.Tensor], list[Any]]:
        self._check()
        self.finish()
        found = {part: self._memory_for(part) for part in parts}
        wanted = (part for part in found if self.blocks[part.number].owner != self.rank)
        own = {
            "wants": [self._name(part) for part in wanted],
            "done": is_done,
            "made": self._made,
            "value": value,
            "offer": self.reduction and self.reduction.offer(),
        }
        notes = json.loads(
            b"[" + self._native.teson_script_meet(json.dumps(own).encode())[:-1] + b"]"
        )
        readers: dict[str, list[int]] = {}
        for rank, note in enumerate(notes):
            for name in note["wants"]:
                readers.setdefault(name, []).append(rank)
        transfers = Transfers()
        for name, ranks in readers.items():
            self._broadcast(name, ranks, found, transfers)
        if self.reduction:
            offers, are_done = zip(*((note["offer"], note["done"]) for note in notes))
            self.reduction.plan(list(offers), list(are_done), transfers)
        calls = (library.Transfer * len(transfers.calls))(*transfers.calls)
        self._native.teson_script_transfer(calls, len(calls))
        self._running = transfers
        return found, notes

    def _name(self, part: Part) -> str:
        block = self.blocks[part.number]
        dtypes = (str(dtype).removeprefix("torch.") for dtype in part.cast)
        return " ".join(map(str, (block.owner, block.number, block.version, block.size, *dtypes)))

    def _memory_for(self, part: Part) -> torch.Tensor:
        """On the owner it has the bytes."""
        block = self.blocks[part.number]
        source, target = part.cast or (torch.uint8, torch.uint8)
        if block.owner != self.rank:
            return buffer_for(block.size // source.itemsize * target.itemsize, block.device)
        data: torch.Tensor = block.data.view(source).to(target).view(torch.uint8)
        return data

    def _broadcast(
        self, name: str, readers: list[int], found: dict[Part, torch.Tensor], transfers: Transfers
    ) -> None:
        words = name.split()
        owner, part = (
            int(words[0]),
            Part(int(words[1]), tuple(getattr(torch, w) for w in words[4:])),
        )
        if self.rank == owner and (part.number not in self.blocks or self._name(part) != name):
            raise Refusal(NOT_ALIKE)
        if self.rank != owner and self.rank not in readers:
            return
        data = found[part] if part in found else self._memory_for(part)
        pieces = {owner: slice(0, len(data))}
        if len(readers) == self.size - 1:
            pieces = self.pieces(len(data), 1, owner)
        # First each relay gets its piece, and then it passes that on.
        for relay, piece in pieces.items():
            if self.rank == owner != relay:
                transfers.send(data[piece], relay)
            elif self.rank == relay != owner:
                transfers.receive(data[piece], owner)
            if self.rank == relay:
                for reader in (reader for reader in readers if reader != relay):
                    transfers.send(data[piece], reader, stage=1)
            elif self.rank != owner:
                transfers.receive(data[piece], relay, stage=1)
