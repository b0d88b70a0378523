"""JSON messages over a socket, between the keeper and its node or the node and a rank."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import socket
import struct
import threading

from teson.torchrun.messages import Message, decode

# This variable names the node's abstract socket, for a launched process and its descendants.
NODE_VARIABLE = "TESON_NODE"
STACK_SIGNAL = signal.SIGRTMIN + 7
_ENCODER = json.JSONEncoder(ensure_ascii=False, check_circular=False)


def pid_of_peer(connection: socket.socket) -> int:
    """Returns the process ID of the other end.

    Raises PermissionError for another user's process, since an abstract socket has no file mode.
    """
    credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12)
    pid, user, _ = struct.unpack("iII", credentials)
    if user != os.geteuid():
        raise PermissionError
    return int(pid)


class Channel:
    """Sends and receives one message per line. Any thread may send, but only one may receive."""

    def __init__(self, descriptor: int) -> None:
        self.socket = socket.socket(fileno=descriptor)
        self.socket.setblocking(True)  # whatever default timeout the script has set
        self._lock = threading.RLock()  # A signal handler may save.
        self._rest = bytearray()

    def send(self, message: Message) -> None:
        """Sends a message, and ignores a closed connection, which `receive` will report."""
        line = _ENCODER.encode({"kind": message.kind, **vars(message)}) + "\n"
        with self._lock, contextlib.suppress(ConnectionError):
            self.socket.sendall(line.encode(errors="replace"), socket.MSG_NOSIGNAL)

    def receive(self) -> list[Message]:
        """Reads once, and returns the messages that are whole. Raises EOFError at the end."""
        try:
            piece = self.socket.recv(1 << 16)
        except ConnectionError:
            piece = b""
        if not piece:
            raise EOFError
        self._rest += piece
        if b"\n" not in piece:  # A long message must not be searched again for each piece.
            return []
        *lines, self._rest = self._rest.split(b"\n")
        return [decode(json.loads(line.decode())) for line in lines]
