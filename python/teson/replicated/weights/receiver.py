"""The generator's side of a transfer."""

from __future__ import annotations

import contextlib
import secrets
import socket
import time
import weakref
from collections.abc import Iterator
from typing import Any, NamedTuple

import torch
from torch.utils.hooks import RemovableHandle

from teson.actor import Future
from teson.actor.actor_mesh import ActorMesh
from teson.actor.proc_mesh import result_of
from teson.actor.process import own_address
from teson.common.encoding import codec
from teson.common.encoding.arrays import to_torch_dtype

from . import grouping, nccl
from .connection import ERRORS, Connection, watch
from .deltas import Delta
from .protocol import Form, Header, Offer, Request, Status
from .targets import Arrivals, Target, target_for
from .tensors import checksum, identity_of, memory_of

# Either side may be silent for so long. That doubles after each try that may have been too slow.
PATIENCE_SECONDS = 15.0
TRIES_MAX = 8
_POLL_SECONDS = 0.1


class _Broken(Exception):
    """The transfer has ended early. This is no OSError, which the user's function could raise."""


class _Membership(NamedTuple):
    """What a generator keeps from one broadcast to the next."""

    id: bytes
    communicator: nccl.Communicator
    connection: Connection  # When this closes, the learner frees its communicator.


_memberships: dict[tuple[ActorMesh, str], _Membership] = {}  # by learner and GPU
# The hooks of each model that has only a part of some version.
_guards: weakref.WeakKeyDictionary[torch.nn.Module, list[RemovableHandle]]
_guards = weakref.WeakKeyDictionary()


def pull(
    learner: ActorMesh,
    name: str,
    into: Any,
    group_size: int,
    form: Form,
    cache: dict[str, torch.Tensor] | None,
) -> int | None:
    """Is `teson.replicated.pull_weights`, which has checked the arguments."""
    target = target_for(into, form, cache)
    gpu = target.gpu if target.gpu and nccl.is_available() and not grouping.is_encrypted() else None
    patience = PATIENCE_SECONDS
    for _ in range(TRIES_MAX):
        began = time.monotonic()
        try:
            return _Transfer(learner, name, target, gpu, patience).run(group_size)
        except _Broken as broken:
            cause = broken
        gpu = None
        if time.monotonic() - began > patience:
            patience *= 2
    raise ConnectionError(f"pull_weights has failed {TRIES_MAX} times; the last time: {cause}")


def _guard(module: torch.nn.Module) -> None:
    """Keeps a module from running while it has a part of a version."""
    if module not in _guards:
        _guards[module] = [each.register_forward_pre_hook(_refuse) for each in module.modules()]


def _refuse(*_: object) -> None:
    raise RuntimeError(
        "this model has a mix of two versions, since pull_weights has failed; call that again"
    )


class _Transfer:
    """One try at receiving a whole version."""

    def __init__(
        self,
        learner: ActorMesh,
        name: str,
        target: Target,
        gpu: torch.device | None,
        patience: float,
    ) -> None:
        self._learner = learner
        self._name = name
        self._target = target
        self._gpu = gpu
        self._patience = patience
        self._is_touched = False  # whether the target has got a tensor
        self._is_whole = False
        self._membership = _memberships.pop((learner, str(target.gpu)), None)

    def run(self, group_size: int) -> int | None:
        module = self._target.module
        try:
            connection, answer = self._connect(group_size)
        except BaseException:
            self._leave()
            raise
        try:
            offer = self._load(connection)
        except BaseException as error:
            if self._is_touched and module is not None:
                _guard(module)
            connection.close()
            self._leave()
            if isinstance(error, _Broken):
                _status(answer, group_size)  # The learner may have raised an exception.
            raise
        for hook in () if module is None else _guards.pop(module, ()):
            hook.remove()
        if self._membership:
            _memberships[self._learner, str(self._gpu)] = self._membership
        if not offer.seat:
            connection.close()
        return offer.step

    def _connect(self, group_size: int) -> tuple[Connection, Future[Status]]:
        """Asks until the learner connects."""
        family, host = own_address()
        with socket.create_server((host, 0), family=family) as listener:
            listener.settimeout(_POLL_SECONDS)
            request = Request(
                host=host,
                port=listener.getsockname()[1],
                secret=secrets.token_hex(32),
                is_encrypted=grouping.is_encrypted(),
                patience=self._patience,
                held=self._target.held(),
                form=self._target.form,
                gpu=identity_of(self._gpu) if self._gpu else None,
                communicator=self._membership.id if self._membership else None,
                is_module=self._target.is_module,
                hashes_on_cpu=self._target.hashes_on_cpu,
            )
            if self._gpu:
                nccl.keep_to_loopback(host)
            answer = grouping.ask(self._learner, self._name, request, group_size)
            deadline = time.monotonic() + PATIENCE_SECONDS
            while time.monotonic() < deadline:
                with contextlib.suppress(*ERRORS):  # Nobody has come, or a stranger.
                    return Connection.accept(listener, request), answer
                if isinstance(answer.exception(timeout=0), TimeoutError):
                    deadline = time.monotonic() + PATIENCE_SECONDS
                elif (status := _status(answer, group_size)) == Status.BUSY:
                    deadline = time.monotonic() + PATIENCE_SECONDS
                    answer = grouping.ask(self._learner, self._name, request, group_size)
                elif status == Status.BROKEN:
                    raise _Broken("the broadcast has failed")
        raise _Broken(f"the learner has not connected to {host}; it must reach any TCP port here")

    def _load(self, connection: Connection) -> Offer:
        with _breaking():
            offer: Offer = connection.receive_value()
        tensors = self._receive(connection, offer)
        self._target.load(offer, tensors)
        if not self._is_whole:
            raise _Broken("the function `into` has hidden an error")
        return offer

    def _receive(self, connection: Connection, offer: Offer) -> Arrivals:
        with _breaking():
            self._take_seat(connection, offer)
            header: Header
            for header in iter(connection.receive_value, None):
                arrival = self._receive_one(connection, header, is_broadcast=bool(offer.seat))
                self._is_touched = True
                yield header.name, arrival
        for name, encoded in offer.extra_state.items():
            self._is_touched = True
            yield name, codec.decode(memoryview(encoded))
        self._is_whole = True

    def _receive_one(
        self, connection: Connection, header: Header, is_broadcast: bool
    ) -> torch.Tensor | Delta:
        if header.delta_bytes:
            parts = [torch.empty(x, dtype=torch.uint8, device="cpu") for x in header.delta_bytes]
            for part in parts:
                connection.receive_memory(memory_of(part))
            return Delta(*parts)
        device = self._gpu if is_broadcast else "cpu"
        tensor = torch.empty(header.shape, dtype=to_torch_dtype(header.dtype), device=device)
        if not is_broadcast:
            connection.receive_memory(memory_of(tensor))
            return tensor
        assert self._membership
        self._membership.communicator.broadcast(tensor, watch([connection], self._patience))
        if checksum(tensor) != header.checksum:
            raise ConnectionError(f"`{header.name}` has arrived damaged")
        return tensor

    def _take_seat(self, connection: Connection, offer: Offer) -> None:
        """Joins the offer's broadcast, if it has one, and leaves any other."""
        if offer.is_stand_in:
            return
        if offer.seat and self._membership and self._membership.id == offer.seat.communicator:
            self._membership.connection.close()
            self._membership = self._membership._replace(connection=connection)
            return
        self._leave()
        if offer.seat and self._gpu:
            communicator = nccl.Communicator(self._gpu)
            self._membership = _Membership(offer.seat.communicator, communicator, connection)
            communicator.connect(*offer.seat, watch([connection], nccl.CONNECT_SECONDS))

    def _leave(self) -> None:
        if self._membership:
            self._membership.connection.close()
            self._membership.communicator.abort().exception(timeout=PATIENCE_SECONDS)
            self._membership = None


def _status(answer: Future[Status], group_size: int) -> Status:
    """A group's answer comes through another actor, which has wrapped any error once more."""
    return result_of(answer) if group_size > 1 else answer.get()


@contextlib.contextmanager
def _breaking() -> Iterator[None]:
    try:
        yield
    except ERRORS as error:
        raise _Broken(str(error)) from error
