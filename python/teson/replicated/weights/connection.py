"""The link from a learner to a generator, on which both have proved a request's secret."""

from __future__ import annotations

import select
import socket
import ssl
import time
from collections.abc import Callable, Sequence
from multiprocessing.connection import answer_challenge, deliver_challenge
from typing import Any

from teson.common.encoding import codec

from ..link import LENGTH, Link
from .protocol import Request

ERRORS = OSError, EOFError  # The other side has gone, or has been silent for too long.
# A stranger who connects and says nothing keeps the learner from being accepted for so long.
_HANDSHAKE_SECONDS = 5.0
_PART_BYTES = 1 << 20


class Connection(Link):
    @staticmethod
    def to(request: Request, patience: float) -> Connection:
        stream = socket.create_connection((request.host, request.port), patience)
        stream, secret = _protect(stream, request, is_server=False)
        connection = Connection(stream)
        connection.authenticate(secret, answer_challenge, deliver_challenge, seconds=patience)
        stream.settimeout(patience)
        return connection

    @staticmethod
    def accept(listener: socket.socket, request: Request) -> Connection:
        stream = listener.accept()[0]
        stream.settimeout(_HANDSHAKE_SECONDS)
        stream, secret = _protect(stream, request, is_server=True)
        connection = Connection(stream)
        challenges = deliver_challenge, answer_challenge
        connection.authenticate(secret, *challenges, seconds=_HANDSHAKE_SECONDS)
        stream.settimeout(request.patience)
        return connection

    # A TLS socket has neither the `sendmsg` nor the flags that a Link uses.
    def send(self, *messages: Sequence[bytes | memoryview]) -> None:
        for message in map(b"".join, messages):
            self.send_memory(memoryview(LENGTH.pack(len(message)) + message))

    def _read(self, size: int) -> bytes:
        data = bytearray(size)
        self.receive_memory(memoryview(data))
        return bytes(data)

    def send_value(self, value: object) -> None:
        self.send_bytes(codec.encode(value))

    def receive_value(self) -> Any:
        return codec.decode(memoryview(self.recv_bytes()))

    def send_memory(self, memory: memoryview) -> None:
        while memory:  # The timeout applies to each part.
            memory = memory[self._socket.send(memory[:_PART_BYTES]) :]

    def receive_memory(self, memory: memoryview) -> None:
        while memory:
            size = self._socket.recv_into(memory[:_PART_BYTES])
            if not size:
                raise EOFError("the connection has ended")
            memory = memory[size:]

    def has_ended(self) -> bool:
        poll = select.poll()
        poll.register(self._socket, select.POLLRDHUP)
        return bool(poll.poll(0))


def _protect(stream: socket.socket, request: Request, is_server: bool) -> tuple[socket.socket, str]:
    """Starts TLS if the request asks for it. Returns the socket, and the secret to prove on it.

    Python has no pre-shared keys before 3.13, so the key exchange is anonymous. The secret is then
    bound to this TLS session (RFC 5929), so a man in the middle cannot pass a proof on."""
    if not request.is_encrypted:
        return stream, request.secret
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if is_server else ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    context.set_ciphers("AECDH-AES256-SHA:@SECLEVEL=0")
    secure = context.wrap_socket(stream, server_side=is_server)
    session = secure.get_channel_binding("tls-unique")
    assert session
    return secure, request.secret + session.hex()


def watch(connections: list[Connection], seconds: float) -> Callable[[], None]:
    """Returns a function that raises once a connection has ended, or the time is over."""
    deadline = time.monotonic() + seconds

    def check() -> None:
        if any(connection.has_ended() for connection in connections):
            raise ConnectionError("the other side has gone")
        if time.monotonic() > deadline:
            raise ConnectionError("the other side is too slow; NCCL_DEBUG=INFO logs the route")

    return check
