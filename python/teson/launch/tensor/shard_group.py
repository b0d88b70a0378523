"""Transfers sharded tensors between the workers of one replica.

The workers' items may take different paths through the model, so the order of collectives is not
known in advance. A worker that needs a tensor starts a *negotiation*: the workers all-gather their
requests, and the resulting transfers overlap with their computation. A worker that has finished its
item keeps negotiating until every worker has finished.

Once a training pass has repeated, the workers follow its recorded schedule instead. A worker that
leaves the recorded path still takes part in the remaining transfers, and then tells its peers.
"""

from __future__ import annotations

import ctypes
import json
import math
import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple, Protocol

import torch
from torch.multiprocessing.reductions import StorageWeakRef

from teson.common.transfers import Transfers, buffer_for
from teson.launch import Refusal
from teson.launch.runtime.call_site import script_location

from .layouts import Geometry
from .pieces import Cut
from .schedule import Agreement, Request, Schedule
from .schedule import StorageRef as StorageRef

Gathered = dict[StorageRef, torch.Tensor]  # the data of storages, as their owners send it
SHARDS_DIVERGED = (
    "the workers of a replica have not made or changed the same tensors. With --shards, code that "
    "changes or copies weights must run on all workers alike; read them on one in job.once()"
)


# An owner is a rank. A sliced tensor has a tuple of ranks, which hold equal slices in that order.
Owner = int | tuple[int, ...]


def ranks_of(owner: Owner) -> tuple[int, ...]:
    return owner if isinstance(owner, tuple) else (owner,)


class ShardedStorage:
    """The bytes of a tensor and of its views. Only an owner has `data`."""

    def __init__(
        self, group: ShardGroup, owner: Owner, like: Geometry, device: torch.device, data: Any
    ) -> None:
        self.group = group
        self.device = device
        self.place(owner, data)
        self.elements = math.prod(like.shape)
        self.size = self.elements * like.dtype.itemsize
        self.placed_among = 0  # the elements of the module within which owners were balanced
        self.bucket: int | None = None  # Storages of one module in `cluster.buckets` share it.
        self.is_replaced = False  # whether the parameter has since moved to another storage
        self.source: StorageWeakRef | None = None  # the tensor's memory before it was sharded
        self.version = 0  # the number of writes, which all workers count
        self.number = group.add(self)

    def place(self, owner: Owner, data: Any) -> None:
        """Sets who has the bytes, and this worker's share of them."""
        self.owner = owner
        self.owners = ranks_of(owner)
        self.data = data
        self._viewed_as: Geometry | None = None
        self._view: Any = None

    def view(self, geometry: Geometry) -> torch.Tensor:
        """Views `data`. The latest view is kept, since an optimizer needs it in each step."""
        if geometry != self._viewed_as:
            self._viewed_as = geometry
            self._view = geometry.view_of(self.data)
        view: torch.Tensor = self._view
        return view

    def own_slice(self, values: torch.Tensor) -> torch.Tensor:
        """Returns this owner's slice of `values`: the whole bytes, or a tensor of that layout."""
        if len(self.owners) == 1:
            return values
        return values.chunk(len(self.owners))[self.owners.index(self.group.rank)]


class Reduction(Protocol):
    """A reduce-scatter that advances with each negotiation of a wave."""

    def offer(self) -> Any: ...
    def plan(self, offers: list[Any], are_done: list[bool], transfers: Transfers) -> None: ...
    def is_complete(self) -> bool: ...
    def feign(self, offer: Any) -> None: ...
    def abandon(self) -> None: ...


class Wave(NamedTuple):
    """The items that a replica's workers compute at the same time, one each at most."""

    read: Callable[[StorageRef], torch.Tensor]  # gathers a weight for this worker's item
    serve_experts: Callable[[list[Any]], None]  # answers the other workers' requests
    reduction: Reduction | None  # if the items compute gradients
    schedule: Schedule | None = None  # only with a reduction


class ShardGroup:
    """The workers of one replica, as one of them sees them."""

    def __init__(self, native: ctypes.CDLL, rank: int, size: int, check: Callable[[], None]):
        """`check` raises if the calling thread or process cannot communicate."""
        self.rank = rank
        self.size = size
        self.storages: weakref.WeakValueDictionary[int, ShardedStorage]
        self.storages = weakref.WeakValueDictionary()
        self._wave: Wave | None = None
        self._may_diverge = False
        self._guard: str | None = None  # the place of the guard whose block is running
        self.name_of: Callable[[ShardedStorage], str | None] = lambda _: None  # for messages
        self._native = native
        self._check = check
        self._made = 0
        self._running: Transfers | None = None

    @property
    def in_wave(self) -> bool:
        """Whether an item is running, whose operators no other worker calls."""
        return self._wave is not None

    @property
    def in_lockstep(self) -> bool:
        """Whether all workers are known to call the same operators in the same order."""
        return self._wave is None and not self._may_diverge

    @contextmanager
    def running(self, wave: Wave) -> Iterator[None]:
        """Surrounds this worker's item, and then serves its peers until the wave is complete."""
        held = self._begin(wave.schedule) if wave.schedule else []
        self._wave = wave
        try:
            yield
            self.barrier()
        finally:  # If a transfer has failed, that is the cause of any error in the item.
            self._native.teson_script_wait_for_transfers(False)
        self._wave = None
        del held
        if wave.schedule:
            wave.schedule.end()

    def _begin(self, schedule: Schedule) -> list[ShardedStorage]:
        """Begins a pass, which follows `schedule` if its storages are unchanged on all workers.

        Returns those storages, which the caller must keep alive until the pass ends."""
        owners = schedule.owners() if schedule.is_steady else {}
        held = [
            storage
            for part, owner in owners.items()
            if (storage := self.storages.get(part.number)) and not storage.is_replaced
            if storage.owners[part.slice : part.slice + 1] == (owner,)
        ]
        is_usable = schedule.may_repeat and len(held) == len(owners)
        own = is_usable and [hash(tuple(each.version for each in held))]
        schedule.begin(schedule.is_steady and all(own and x == own for x in self.barrier(own)))
        return held

    @contextmanager
    def diverging(self) -> Iterator[None]:
        """Surrounds code that all workers run, but which may branch on the worker."""
        self._may_diverge = True
        try:
            yield
        finally:
            self._may_diverge = False

    @contextmanager
    def reading(self, guard: str | None = None) -> Iterator[None]:
        """Surrounds code of this worker alone. As in an item, it can only read sharded tensors.

        `guard` is the place of the guard whose block the code is."""
        self._guard = guard
        self._wave = Wave(lambda part: self.fetch([part])[part], lambda _: None, None)
        try:
            yield
        finally:
            self._wave = self._guard = None

    def written_alone(self, storage: ShardedStorage) -> Refusal:
        """Returns the error for code that changes `storage` although it can only read it."""
        name = self.name_of(storage)
        tensor = f"the sharded parameter `{name}`" if name else "a sharded parameter"
        if self._guard:
            return Refusal(
                f"the block of the guard at {self._guard} changes {tensor} at {script_location()}, "
                "but under --shards a guarded block can only read weights. Move the change out of "
                "the guard, so that all workers make it"
            )
        return Refusal(
            f"an item or job.once() changes {tensor} at {script_location()}, on one worker only; "
            "return what the change needs, and make it after the call"
        )

    def reader(self, parts: Sequence[StorageRef]) -> Callable[[StorageRef], torch.Tensor]:
        """Returns a function that gives the bytes of any of `parts`, prefetched in a wave."""
        return self._wave.read if self._wave else self.fetch(parts).__getitem__

    def add(self, storage: ShardedStorage) -> int:
        self._made += 1
        self.storages[self._made] = storage
        return self._made

    def request(self, parts: Sequence[StorageRef]) -> Gathered:
        """Starts to gather `parts`, and returns buffers that are filled after `finish`."""
        return self._negotiate(parts, is_done=False, value=None)[0]

    def fetch(self, parts: Sequence[StorageRef]) -> Gathered:
        found = self.request(parts)
        self.finish()
        return found

    def barrier(self, value: Any = None) -> list[Any]:
        """Serves requests until all workers arrive, and returns each worker's JSON `value`."""
        reduction = self._wave.reduction if self._wave else None
        while True:
            agreement = self._negotiate((), is_done=True, value=value)[1]
            if self._wave and (requests := _requests_in(agreement)):
                self._wave.serve_experts(requests)
            if all(agreement.are_done) and (reduction is None or reduction.is_complete()):
                break
        self.finish()
        return agreement.values

    def wait_for_experts(self, request: Any) -> list[Any]:
        """Serves requests until every worker has a request for experts too, or is done.

        Returns the requests by rank, with None for a worker that is done."""
        while True:
            agreement = self._negotiate((), is_done=False, value=request)[1]
            if requests := _requests_in(agreement):
                return requests

    def expect_equal(self, value: Any) -> None:
        if any(each != value for each in self.barrier(value)):
            raise Refusal(SHARDS_DIVERGED)

    def start(self, transfers: Transfers) -> None:
        """Starts `transfers` after the previous transfers finish. All workers must call this."""
        self.finish()
        self._native.teson_script_transfer(*transfers.calls())
        self._running = transfers

    def finish(self) -> None:
        """Waits for the transfers that were started last.

        During a training pass only the device waits, so the host can negotiate while the device
        computes."""
        transfers = self._running
        self._running = None
        if transfers is not None:
            is_training = bool(self._wave and self._wave.reduction)
            self._native.teson_script_wait_for_transfers(is_training)
            transfers.complete()

    def exchange_activations(self, transfers: Transfers) -> None:
        """Runs `transfers` beside any others, in the order of the computation."""
        self._native.teson_script_exchange_activations(*transfers.calls())
        transfers.complete()

    def wait_for_activations(self) -> None:
        """Ends the process if such a transfer has failed on the device, and so left garbage."""
        self._native.teson_script_wait_for_activations()

    def _negotiate(
        self, parts: Sequence[StorageRef], is_done: bool, value: Any
    ) -> tuple[Gathered, Agreement]:
        self._check()
        self.finish()
        reduction, schedule = self._wave[2:] if self._wave else (None, None)
        offer = reduction and reduction.offer()
        request = Request(tuple(dict.fromkeys(parts)), offer, is_done, value)
        if schedule and reduction and schedule.ahead and schedule.ahead[0][0] != request:
            self._leave(schedule, reduction)
        if schedule and schedule.ahead:
            agreement = schedule.ahead.popleft()[1]
        else:
            agreement = self._exchange_requests(request, schedule)
        if schedule and reduction:
            schedule.record(request, agreement)
            if schedule.is_left:
                reduction.abandon()
                reduction = None
        return self._transfer(request.parts, agreement, reduction), agreement

    def _leave(self, schedule: Schedule, reduction: Reduction) -> None:
        """Runs the schedule's remaining transfers without computing, since peers expect them."""
        schedule.is_left = True
        while schedule.ahead:
            request, agreement = schedule.ahead.popleft()
            reduction.feign(request.offer)
            self._transfer(
                [x for x in request.parts if x.number in self.storages], agreement, reduction
            )
            self.finish()

    def _exchange_requests(self, request: Request, schedule: Schedule | None) -> Agreement:
        wanted = [
            self._name(part._replace(slice=index))
            for part in request.parts
            for index, owner in enumerate(self.storages[part.number].owners)
            if owner != self.rank
        ]
        own = wanted, *request[1:], self._made, bool(schedule and schedule.is_left)
        notes = json.loads(self._native.teson_script_all_gather(json.dumps(own).encode()))
        wants, offers, are_done, values, made, have_left = map(list, zip(*notes))
        if all(are_done) and len(set(made)) > 1:
            raise Refusal(SHARDS_DIVERGED)
        if schedule:
            schedule.is_left = any(have_left)
        readers: dict[str, list[int]] = {}
        for rank, names in enumerate(wants):
            for name in names:
                readers.setdefault(name, []).append(rank)
        by_slice = {self._parse(name): ranks for name, ranks in readers.items()}
        return Agreement(by_slice, offers, are_done, values)

    def _transfer(
        self, parts: Sequence[StorageRef], agreement: Agreement, reduction: Reduction | None
    ) -> Gathered:
        if torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing():  # type: ignore[no-untyped-call]
            raise Refusal(
                "the script captures a CUDA graph that reads sharded weights, which have no fixed "
                "address; leave out the capture, or use --replicas instead of --shards"
            )
        slices: Gathered = {}
        found = {part: self._make_room(part, slices) for part in parts}
        transfers = Transfers()
        for (part, owner), readers in agreement.readers.items():
            if self.rank != owner and self.rank not in readers:
                continue
            if part.cut:
                self._scatter(part, owner, readers, slices.get(part), transfers)
            else:
                data = slices[part] if part in slices else self._own_bytes(part)
                self._broadcast(data, owner, readers, transfers)
        if reduction:
            reduction.plan(agreement.offers, agreement.are_done, transfers)
        if transfers.count or transfers.afterwards:
            self.start(transfers)
        return found

    def _owner(self, part: StorageRef) -> int:
        return self.storages[part.number].owners[part.slice]

    def _name(self, part: StorageRef) -> str:
        storage = self.storages[part.number]
        dtypes = (str(dtype).removeprefix("torch.") for dtype in part.cast)
        words = self._owner(part), storage.number, part.slice, storage.version, storage.size
        name = " ".join(map(str, (*words, *dtypes)))
        return "/".join(map(str, (name, *part.cut))) if part.cut else name

    def _parse(self, name: str) -> tuple[StorageRef, int]:
        whole, *cut = name.split("/")
        words = whole.split()
        owner = int(words[0])
        cast = tuple(getattr(torch, word) for word in words[5:])
        part = StorageRef(int(words[1]), cast, int(words[2]), Cut(*map(int, cut)) if cut else None)
        if self.rank == owner and (part.number not in self.storages or self._name(part) != name):
            raise Refusal(SHARDS_DIVERGED)
        return part, owner

    def _make_room(self, part: StorageRef, slices: Gathered) -> torch.Tensor:
        """Returns the buffer for the whole `part`, and adds that buffer's slices to `slices`."""
        storage = self.storages[part.number]
        if part.cut:
            return self._make_room_for_piece(part, part.cut, slices)
        if storage.owner == self.rank:
            return slices.setdefault(part, self._own_bytes(part))
        source, target = part.cast or (torch.uint8, torch.uint8)
        data = buffer_for(storage.size // source.itemsize * target.itemsize, storage.device)
        if len(storage.owners) == 1:
            return slices.setdefault(part, data)
        if self.rank in storage.owners:
            storage.own_slice(data).copy_(self._own_bytes(part))
        for index, each in enumerate(data.chunk(len(storage.owners))):
            slices[part._replace(slice=index)] = each
        return data

    def _own_bytes(self, part: StorageRef) -> torch.Tensor:
        data: torch.Tensor = self.storages[part.number].data
        return data.view(part.cast[0]).to(part.cast[1]).view(torch.uint8) if part.cast else data

    def _make_room_for_piece(self, part: StorageRef, cut: Cut, slices: Gathered) -> torch.Tensor:
        storage = self.storages[part.number]
        source, target = part.cast or (torch.uint8, torch.uint8)
        total = storage.size // source.itemsize * target.itemsize
        sizes = cut.sizes(total, len(storage.owners), self.rank % cut.pieces)
        data = buffer_for(sum(sizes), storage.device)
        for index, view in enumerate(torch.split(data, sizes)):
            slices[part._replace(slice=index)] = view
            if storage.owners[index] == self.rank:
                view.copy_(self._piece_for(self.rank, part._replace(slice=index)))
        return data

    def _piece_for(self, rank: int, part: StorageRef) -> torch.Tensor:
        """Returns the bytes that `rank` needs of this worker's slice."""
        assert part.cut
        storage = self.storages[part.number]
        source, target = part.cast or (torch.uint8, torch.uint8)
        piece = rank % part.cut.pieces
        values = part.cut.of_slice(
            storage.data.view(source), part.slice, len(storage.owners), piece
        )
        return values.to(target).contiguous().flatten().view(torch.uint8)

    def _scatter(
        self,
        part: StorageRef,
        owner: int,
        readers: list[int],
        buffer: torch.Tensor | None,
        transfers: Transfers,
    ) -> None:
        """Gives each reader its piece. If all ranks read, the owner's group passes them on."""
        assert part.cut
        pieces = part.cut.pieces
        first = owner - owner % pieces
        is_for_all = len(readers) == self.size - 1 and self.size > pieces
        direct = [x for x in readers if first <= x < first + pieces] if is_for_all else readers
        if self.rank == owner:
            for reader in direct:
                transfers.send(self._piece_for(reader, part), reader)
        elif self.rank in direct:
            assert buffer is not None
            transfers.receive(buffer, owner)
        if is_for_all:
            data = self._piece_for(self.rank, part) if buffer is None else buffer
            transfers.line_broadcast(data, first + self.rank % pieces)

    def _broadcast(
        self, data: torch.Tensor, owner: int, readers: list[int], transfers: Transfers
    ) -> None:
        if len(readers) == self.size - 1 > 1:
            transfers.broadcast(data, owner)
        elif self.rank != owner:
            transfers.receive(data, owner)
        else:
            for reader in readers:
                transfers.send(data, reader)


def _requests_in(agreement: Agreement) -> list[Any]:
    """Returns the requests for experts by rank, once all workers are ready to exchange tokens."""
    requests = [None if done else x for x, done in zip(agreement.values, agreement.are_done)]
    is_ready = all(request or done for request, done in zip(requests, agreement.are_done))
    return requests if is_ready and any(requests) else []
