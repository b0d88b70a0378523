"""The learner's broadcasts between GPUs, and the communicators that it keeps for them.

A broadcast occupies the learner's GPU, so the learner waits for it, but only for a bounded time.
If a generator dies or is late, the broadcast is aborted, and all get their weights over TCP.
"""

from __future__ import annotations

import collections
import dataclasses
import time
from collections.abc import Iterator

import torch

from teson.actor.services import warn
from teson.notices import Cost

from . import nccl
from .connection import ERRORS, Connection, watch
from .protocol import Header, Offer, Request, Seat, Status
from .tensors import checksum, identity_of, name_of

# The learner waits so long in all, and a further second for each gigabyte.
PATIENCE_SECONDS = 5.0
BYTES_PER_SECOND_MIN = 1e9
# Each communicator takes memory on the leader's GPU.
GROUPS_MAX = 8
# After so many failures in a row, the same GPUs get no further broadcast.
FAILURES_MAX = 3


@dataclasses.dataclass
class _Group:
    communicator: nccl.Communicator
    gpus: list[str | None]  # of the generators, by rank
    # These stay open after a broadcast, and so tell when a generator has gone.
    connections: list[Connection] = dataclasses.field(default_factory=list)

    def is_whole(self) -> bool:
        return not any(connection.has_ended() for connection in self.connections)

    def hang_up(self) -> None:
        while self.connections:
            self.connections.pop().close()


_groups: dict[bytes, _Group] = {}  # by the id of the communicator
_failures: collections.Counter[frozenset[str | None]] = collections.Counter()


def can_serve(gpu: torch.device, requests: list[Request]) -> bool:
    for key in [key for key, group in _groups.items() if not group.is_whole()]:
        _end(key)
    gpus = frozenset(request.gpu for request in requests)
    is_distinct = len(gpus - {None, identity_of(gpu)}) == len(requests)  # as NCCL demands
    has_room = len(_groups) < GROUPS_MAX or requests[0].communicator in _groups
    return is_distinct and has_room and _failures[gpus] < FAILURES_MAX and nccl.is_available()


def send(
    gpu: torch.device,
    requests: list[Request],
    offer: Offer,
    tensors: Iterator[tuple[str, torch.Tensor]],
) -> Status:
    requests = sorted(requests, key=lambda request: str(request.gpu))
    gpus = [request.gpu for request in requests]
    key = requests[0].communicator or b""
    is_known = key in _groups and _groups[key].gpus == gpus
    is_new = not is_known or any(request.communicator != key for request in requests)
    try:
        if is_new:
            nccl.keep_to_loopback(requests[0].host)
            key = nccl.new_id()
            _groups[key] = _Group(nccl.Communicator(gpu), gpus)
        group = _groups[key]
        group.hang_up()
        for request in requests:
            group.connections.append(Connection.to(request, PATIENCE_SECONDS))
        ranks = 1 + len(requests)
        for rank, connection in enumerate(group.connections, 1):
            connection.send_value(offer._replace(seat=Seat(key, rank, ranks)))
        if is_new:
            group.communicator.connect(
                key, 0, ranks, watch(group.connections, nccl.CONNECT_SECONDS)
            )
        _broadcast(group, tensors)
    except BaseException as error:
        _end(key)
        if not isinstance(error, ERRORS):
            raise
        _failures[frozenset(gpus)] += 1
        when = "from now on" if _failures[frozenset(gpus)] == FAILURES_MAX else "this time"
        warn(Cost(f"the broadcast of the weights has failed ({error}); {when} they go over TCP"))
        return Status.BROKEN
    del _failures[frozenset(gpus)]
    return Status.SENT


def _broadcast(group: _Group, tensors: Iterator[tuple[str, torch.Tensor]]) -> None:
    seconds_left = PATIENCE_SECONDS
    for name, tensor in tensors:
        tensor = tensor.to(group.communicator.gpu).contiguous()
        header = Header(name, name_of(tensor.dtype), tuple(tensor.shape), checksum(tensor))
        seconds_left += tensor.nbytes / BYTES_PER_SECOND_MIN
        began = time.monotonic()
        for connection in group.connections:
            connection.send_value(header)
        group.communicator.broadcast(tensor, watch(group.connections, seconds_left))
        seconds_left -= time.monotonic() - began
    for connection in group.connections:
        connection.send_value(None)


def _end(key: bytes) -> None:
    if group := _groups.pop(key, None):
        group.hang_up()
        group.communicator.abort().exception(timeout=PATIENCE_SECONDS)
