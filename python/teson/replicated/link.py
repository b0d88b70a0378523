"""The connection from a worker to the front, and its messages.

A worker gets a `Greeting` when it connects. Then the leader sends a `Request` and an answer, and
gets an `Order` back, again and again. Every request may be repeated.
"""

from __future__ import annotations

import select
import socket
import struct
import threading
import time
from collections.abc import Callable, Sequence
from multiprocessing import AuthenticationError
from multiprocessing.connection import answer_challenge, deliver_challenge
from typing import Any, NamedTuple

from teson.actor.message.script import Program

# This variable gives the workers a port on loopback, and a secret. On other hosts than the front's,
# that port is the entrance of a tunnel (tunnel.py).
VARIABLE = "TESON_REPLICATED_LINK"
# The front holds a request for this long, so an idle leader soon notices a stop or a replacement.
WAIT_SECONDS = 0.25
NO_CALL = 0  # Call 0 is the constructor, which no order contains.
PULLS = b"pulls"  # Instead of a Request: this link is to carry pulls (weights/relay.py).

LENGTH = struct.Struct("<Q")
_ORDER = struct.Struct("<qQ")  # the key, and the size of the outcome
_HANDSHAKE_SECONDS = 30.0
_RETRY_SECONDS = 0.1


class Greeting(NamedTuple):
    """What a worker needs to construct the actor. Only this message is a pickle."""

    environment: dict[str, str]  # from `actor.startup.environment`
    program: Program
    constructor: bytes  # the class and its arguments, as an actor's message
    outcome: bytes  # of the constructor, if it has run before
    first_trusted_call: int  # Faulty hardware may have computed the gradients of earlier calls.
    pulled: list[Any]  # the latest `Taste`s of the generators (weights/protocol.py)


class Request(NamedTuple):
    number: int  # of the journaled call that the workers need next
    step: int  # which the workers have committed
    takes_call: bool
    answered: int | None  # the key of the call whose answer follows
    outcome: bytes  # of that call
    last_metrics: bytes = b""  # of the call before `number`, which may come from a checkpoint


class Order(NamedTuple):
    """A call for all workers. A journaled call's key is its number, and a read's is negative."""

    key: int
    outcome: bytes | memoryview = b""  # if the call is being replayed
    call: bytes | memoryview = b""  # A void call is empty.

    def pieces(self) -> list[bytes | memoryview]:
        return [_ORDER.pack(self.key, len(self.outcome)), self.outcome, self.call]

    @staticmethod
    def of(data: bytes) -> Order:
        key, size = _ORDER.unpack_from(data)
        rest = memoryview(data)[_ORDER.size :]
        return Order(key, rest[:size], rest[size:])


class Link:
    """A TCP connection that carries whole messages. Its errors are OSError and EOFError."""

    def __init__(self, connection: socket.socket) -> None:
        self._socket = connection
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._poll = select.poll()
        self._poll.register(connection, select.POLLIN)

    @staticmethod
    def connect(description: str) -> Link:
        """`description` is the value of VARIABLE."""
        port, secret = description.split()
        link = Link(socket.create_connection(("127.0.0.1", int(port)), _HANDSHAKE_SECONDS))
        link.authenticate(secret, answer_challenge, deliver_challenge)
        return link

    def authenticate(
        self,
        secret: str,
        *challenges: Callable[[Any, bytes], None],
        seconds: float = _HANDSHAKE_SECONDS,
    ) -> None:
        """Proves that both ends know the secret, with the HMAC handshake of `multiprocessing`."""
        self._socket.settimeout(seconds)
        try:
            for challenge in challenges:
                challenge(self, secret.encode())
        except (AuthenticationError, AssertionError) as error:
            self.close()
            raise ConnectionError("the peer does not know the secret") from error
        self._socket.settimeout(None)

    def send_bytes(self, message: bytes) -> None:
        self.send([message])

    def send(self, *messages: Sequence[bytes | memoryview]) -> None:
        """Sends messages, each of which is given in pieces."""
        pieces: list[bytes | memoryview] = []
        for message in messages:
            pieces += LENGTH.pack(sum(map(len, message))), *message
        sent = self._socket.sendmsg(pieces)
        for piece in pieces:
            if sent < len(piece):
                self._socket.sendall(memoryview(piece)[max(sent, 0) :])
            sent -= len(piece)

    def recv_bytes(self, maxlength: int | None = None) -> bytes:
        (size,) = LENGTH.unpack(self._read(LENGTH.size))
        if maxlength is not None and size > maxlength:
            raise ConnectionError(f"a message of {size} bytes came before the authentication")
        return self._read(size)

    def _read(self, size: int) -> bytes:
        pieces = []
        while size:
            pieces.append(self._socket.recv(size, socket.MSG_WAITALL))
            if not pieces[-1]:
                raise EOFError("the connection has ended")
            size -= len(pieces[-1])
        return b"".join(pieces)

    def has_message(self, seconds: float) -> bool:
        """Waits until a message begins, or the connection ends."""
        return bool(self._poll.poll(seconds * 1000))

    def close(self) -> None:
        self._socket.close()


class Listener:
    """Accepts links, and calls `serve` for each authenticated one on a thread of its own."""

    def __init__(self, secret: str, serve: Callable[[Link], None]) -> None:
        self._serve = serve
        self._secret = secret
        self._is_closed = False
        self._socket = socket.create_server(("127.0.0.1", 0), backlog=socket.SOMAXCONN)
        self.port: int = self._socket.getsockname()[1]
        threading.Thread(target=self._accept, name="replicated listener", daemon=True).start()

    def _accept(self) -> None:
        with self._socket:
            while True:
                try:
                    connection, _ = self._socket.accept()
                except OSError:  # The process may be out of descriptors for a while.
                    if self._is_closed:
                        return
                    time.sleep(_RETRY_SECONDS)
                    continue
                threading.Thread(target=self._run, args=(connection,), daemon=True).start()

    def _run(self, connection: socket.socket) -> None:
        with connection:
            try:
                link = Link(connection)
                link.authenticate(self._secret, deliver_challenge, answer_challenge)
                self._serve(link)
            except (OSError, EOFError):
                pass  # The same worker or the next leader repeats the request.

    def close(self) -> None:
        self._is_closed = True
        self._socket.shutdown(socket.SHUT_RDWR)
