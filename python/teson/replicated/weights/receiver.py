"""The generator's side of a transfer."""

from __future__ import annotations

import contextlib
import functools
import itertools
import secrets
import socket
import time
import weakref
from collections.abc import Iterator
from typing import Any, Callable, NamedTuple

import torch
from torch.utils.hooks import RemovableHandle

from teson.actor import Future, services
from teson.actor.actor_mesh import ActorMesh, agents
from teson.actor.proc_mesh import result_of
from teson.actor.process import own_address
from teson.common.encoding.arrays import to_torch_dtype

from . import grouping, nccl
from .connection import ERRORS, Connection, watch
from .protocol import Header, Held, Offer, Request, Status
from .tensors import checksum, gpu_among, identity_of, memory_of, name_of, tensors_of

# Either side may be silent for so long. That doubles after each try that may have been too slow.
PATIENCE_SECONDS = 15.0
TRIES_MAX = 8
_POLL_SECONDS = 0.1

Tensors = Iterator[tuple[str, torch.Tensor]]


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
    learner: ActorMesh, name: str, into: Any, group_size: int, skips_frozen: bool
) -> int | None:
    """Is `teson.replicated.pull_weights`, which has checked the arguments."""
    target = _Model(into) if isinstance(into, torch.nn.Module) else _Function(into)
    gpu = target.gpu if target.gpu and nccl.is_available() and not _is_encrypted() else None
    patience = PATIENCE_SECONDS
    for _ in range(TRIES_MAX):
        began = time.monotonic()
        try:
            return _Transfer(learner, name, target, gpu, patience).run(group_size, skips_frozen)
        except _Broken as broken:
            cause = broken
        gpu = None
        if time.monotonic() - began > patience:
            patience *= 2
    raise ConnectionError(f"pull_weights has failed {TRIES_MAX} times; the last time: {cause}")


@functools.cache
def _is_encrypted() -> bool:
    """Whether the program runs with --encrypt. Only its main process has the options."""
    options = agents([services.MAIN_PROC]).apply.call_one(services.run_options)
    return bool(result_of(options).get("encrypt"))


class _Function:
    """Hands the tensors to a function of the user's."""

    def __init__(self, load: Callable[[Tensors], object]) -> None:
        self._load = load
        owner = getattr(load, "__self__", None)
        self.module = owner if isinstance(owner, torch.nn.Module) else None
        is_on_gpu = torch.cuda.is_initialized()  # type: ignore[no-untyped-call]
        self.gpu = gpu_among([torch.device(torch.cuda.current_device())] if is_on_gpu else [])

    def held(self) -> None:
        return None

    def load(self, offer: Offer, tensors: Tensors) -> None:
        self._load(tensors)


class _Model:
    """Copies the tensors into a module."""

    def __init__(self, module: torch.nn.Module) -> None:
        self.module = module
        self._tensors = tensors_of(module)
        self.gpu = gpu_among(tensor.device for tensor in self._tensors.values())
        own = set(map(id, itertools.chain(module.parameters(), module.buffers())))
        for name, tensor in self._tensors.items():
            if id(tensor) not in own or tensor.is_meta:
                raise TypeError(
                    f"pull_weights cannot write to `{name}` of the state_dict, which is a copy or "
                    "on the meta device; pass a function that loads the tensors as `into`"
                )

    def held(self) -> dict[str, Held]:
        return {name: Held(name_of(x.dtype), checksum(x)) for name, x in self._tensors.items()}

    def load(self, offer: Offer, tensors: Tensors) -> None:
        self._check(offer.shapes)
        for name, tensor in tensors:
            with torch.inference_mode():  # The model may have been built in this mode.
                self._tensors[name].copy_(tensor)

    def _check(self, shapes: dict[str, tuple[int, ...]]) -> None:
        own = {name: tuple(tensor.shape) for name, tensor in self._tensors.items()}
        for name in (*shapes, *own):
            if shapes.get(name) != own.get(name):
                raise ValueError(
                    f"pull_weights: `{name}` is {shapes.get(name, 'missing')} in the learner and "
                    f"{own.get(name, 'missing')} here; build the same model, or pass a function "
                    "that loads the tensors as `into`"
                )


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
        target: _Model | _Function,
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

    def run(self, group_size: int, skips_frozen: bool) -> int | None:
        module = self._target.module
        try:
            connection, answer = self._connect(group_size, skips_frozen)
        except BaseException:
            self._leave()
            raise
        try:
            step = self._load(connection)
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
        else:
            connection.close()
        return step

    def _connect(self, group_size: int, skips_frozen: bool) -> tuple[Connection, Future[Status]]:
        """Asks until the learner connects."""
        family, host = own_address()
        with socket.create_server((host, 0), family=family) as listener:
            listener.settimeout(_POLL_SECONDS)
            request = Request(
                host=host,
                port=listener.getsockname()[1],
                secret=secrets.token_hex(32),
                is_encrypted=_is_encrypted(),
                patience=self._patience,
                held=self._target.held(),
                skips_frozen=skips_frozen,
                gpu=identity_of(self._gpu) if self._gpu else None,
                communicator=self._membership.id if self._membership else None,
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

    def _load(self, connection: Connection) -> int | None:
        with _breaking():
            offer: Offer = connection.receive_value()
        tensors = self._receive(connection, offer)
        self._target.load(offer, tensors)
        if left := next(tensors, None):
            raise RuntimeError(f"pull_weights: the function `into` has stopped before `{left[0]}`")
        if not self._is_whole:
            raise _Broken("the function `into` has hidden an error")
        return offer.step

    def _receive(self, connection: Connection, offer: Offer) -> Tensors:
        with _breaking():
            self._take_seat(connection, offer)
            header: Header
            for header in iter(connection.receive_value, None):
                device = self._gpu if self._membership else "cpu"
                dtype = to_torch_dtype(header.dtype)
                tensor = torch.empty(offer.shapes[header.name], dtype=dtype, device=device)
                if self._membership:
                    check = watch([connection], self._patience)
                    self._membership.communicator.broadcast(tensor, check)
                    if checksum(tensor) != header.checksum:
                        raise ConnectionError(f"`{header.name}` has arrived damaged")
                else:
                    connection.receive_memory(memory_of(tensor))
                self._is_touched = True
                yield header.name, tensor
        self._is_whole = True

    def _take_seat(self, connection: Connection, offer: Offer) -> None:
        """Joins the offer's broadcast, if it has one, and leaves any other."""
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
