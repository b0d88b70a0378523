"""The link from a learner to a generator, on which both have proved a request's secret."""

from __future__ import annotations

import select
import socket
import time
from multiprocessing.connection import answer_challenge, deliver_challenge
from typing import Any, Callable

from teson.actor import codec

from ..link import Link
from .protocol import Request

ERRORS = OSError, EOFError  # The other side has gone, or has been silent for too long.
# A stranger who connects and says nothing keeps the learner from being accepted for so long.
_HANDSHAKE_SECONDS = 5.0


class Connection(Link):
    @staticmethod
    def to(request: Request, patience: float) -> Connection:
        connection = Connection(socket.create_connection((request.host, request.port), patience))
        challenges = answer_challenge, deliver_challenge
        connection.authenticate(request.secret, *challenges, seconds=patience)
        connection._socket.settimeout(patience)
        return connection

    @staticmethod
    def accept(listener: socket.socket, request: Request) -> Connection:
        connection = Connection(listener.accept()[0])
        challenges = deliver_challenge, answer_challenge
        connection.authenticate(request.secret, *challenges, seconds=_HANDSHAKE_SECONDS)
        connection._socket.settimeout(request.patience)
        return connection

    def send_value(self, value: object) -> None:
        self.send_bytes(codec.encode(value))

    def receive_value(self) -> Any:
        return codec.decode(memoryview(self.recv_bytes()))

    def send_memory(self, memory: memoryview) -> None:
        while memory:  # With `sendall`, the timeout would limit the whole transfer.
            memory = memory[self._socket.send(memory) :]

    def receive_memory(self, memory: memoryview) -> None:
        while memory:
            size = self._socket.recv_into(memory)
            if not size:
                raise EOFError("the connection has ended")
            memory = memory[size:]

    def has_ended(self) -> bool:
        poll = select.poll()
        poll.register(self._socket, select.POLLRDHUP)
        return bool(poll.poll(0))


def watch(connections: list[Connection], seconds: float) -> Callable[[], None]:
    """Returns a function that raises once a connection has ended, or the time is over."""
    deadline = time.monotonic() + seconds

    def check() -> None:
        if any(connection.has_ended() for connection in connections):
            raise ConnectionError("the other side has gone")
        if time.monotonic() > deadline:
            raise ConnectionError("the other side is too slow; NCCL_DEBUG=INFO logs the route")

    return check
