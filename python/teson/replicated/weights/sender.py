"""The learner's side of a transfer, which runs on its leader."""

from __future__ import annotations

import contextlib
import itertools
import operator
import queue
import threading
import weakref
from collections.abc import Iterator

import torch

from teson.common.encoding.arrays import to_torch_dtype
from teson.launch import current
from teson.launch.tensor.sharded_tensor import full_tensor

from . import broadcasts
from .connection import ERRORS, Connection
from .protocol import Header, Offer, Request, Status
from .tensors import checksum, gpu_among, memory_of, name_of, tensors_of

# While generators have yet to take so many bytes of the leader's copies, new requests must wait.
BACKLOG_BYTES_MAX = 4 << 30

_copies: weakref.WeakValueDictionary[int, torch.Tensor] = weakref.WeakValueDictionary()
_copy_numbers = itertools.count()


def send_from_leader(learner: object, name: str, requests: list[Request]) -> Status:
    """All workers of a replicated actor call this, since the leader needs their shards."""
    return current.job().once(lambda: send_weights(learner, name, requests))


def send_weights(learner: object, name: str, requests: list[Request]) -> Status:
    """Sends the module that is the learner's attribute `name`."""
    module = operator.attrgetter(name)(learner)
    if not isinstance(module, torch.nn.Module):
        raise TypeError(
            f"pull_weights: expected a torch.nn.Module in {type(learner).__name__}.{name}, found "
            f"{type(module).__name__}"
        )
    tensors = tensors_of(module)
    buffers = set(map(id, module.buffers()))
    offer = Offer(
        step=current.runner().workers.step if current.has_runner() else None,
        shapes={key: tuple(tensor.shape) for key, tensor in tensors.items()},
        seat=None,
    )
    wanted = _wanted(tensors, buffers, requests)

    gpu = gpu_among(tensor.device for tensor in tensors.values())
    if gpu and broadcasts.can_serve(gpu, requests):
        return broadcasts.send(gpu, requests, offer, wanted)
    if sum(copy.nbytes for copy in _copies.values()) > BACKLOG_BYTES_MAX:
        return Status.BUSY
    _send_copies(requests, offer, wanted)
    return Status.SENT


def _wanted(
    tensors: dict[str, torch.Tensor], buffers: set[int], requests: list[Request]
) -> Iterator[tuple[str, torch.Tensor]]:
    """Gathers and yields what trains, and each other tensor that some generator has different."""
    for name, tensor in tensors.items():
        is_frozen = not tensor.requires_grad and id(tensor) not in buffers
        if is_frozen and all(request.skips_frozen for request in requests):
            continue
        held = {(request.held or {}).get(name) for request in requests}
        whole = full_tensor(tensor).detach()
        dtypes = {to_torch_dtype(each.dtype) if each else whole.dtype for each in held}
        if len(dtypes) == 1:
            whole = whole.to(dtypes.pop())
        if tensor.requires_grad or any(
            not each or each.checksum != checksum(whole.to(to_torch_dtype(each.dtype)))
            for each in held
        ):
            yield name, whole


def _send_copies(
    requests: list[Request], offer: Offer, tensors: Iterator[tuple[str, torch.Tensor]]
) -> None:
    """Waits for no generator. A copy is freed once each generator has taken it or has gone."""
    outboxes = [_Outbox(request) for request in requests]

    def post(message: object, payload: torch.Tensor | None = None) -> None:
        outboxes[:] = [outbox for outbox in outboxes if outbox.is_open]
        for outbox in outboxes:
            outbox.queue.put((message, payload))

    try:
        post(offer)
        for name, tensor in tensors:
            copy = tensor.to("cpu", copy=True, memory_format=torch.contiguous_format)
            _copies[next(_copy_numbers)] = copy
            post(Header(name, name_of(copy.dtype), None), copy)
            if not outboxes:
                return
        post(None)
    finally:
        for outbox in outboxes:
            outbox.queue.put(None)


class _Outbox:
    """Sends messages to one generator, on a thread, until the queue has None."""

    def __init__(self, request: Request) -> None:
        self.queue: queue.SimpleQueue[tuple[object, torch.Tensor | None] | None]
        self.queue = queue.SimpleQueue()
        self.is_open = True
        threading.Thread(target=self._run, args=(request,), name="weights", daemon=True).start()

    def _run(self, request: Request) -> None:
        # After an error the generator asks again, if it is alive.
        with contextlib.suppress(*ERRORS):
            with contextlib.closing(Connection.to(request, request.patience)) as connection:
                while letter := self.queue.get():
                    message, payload = letter
                    connection.send_value(message)
                    if payload is not None:
                        connection.send_memory(memory_of(payload))
        self.is_open = False
