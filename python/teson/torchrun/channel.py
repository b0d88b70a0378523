"""JSON messages over a socket pair, between the keeper and its node or the node and a rank."""

from __future__ import annotations

import contextlib
import json
import signal
import socket
import threading
from typing import Any

Message = dict[str, Any]

# The inode of a rank's socket, that socket, the file of its start message and its pipe for stacks.
DESCRIPTORS = "TESON_RANK_DESCRIPTORS"
STACK_SIGNAL = signal.SIGRTMIN + 7


class Channel:
    def __init__(self, descriptor: int) -> None:
        self.socket = socket.socket(fileno=descriptor)
        self._lock = threading.RLock()  # A signal handler may save.
        self._rest = b""

    def send(self, kind: str, **fields: Any) -> None:
        """The end of the other side shows in `receive`."""
        line = json.dumps({"kind": kind, **fields}, ensure_ascii=False) + "\n"
        with self._lock, contextlib.suppress(ConnectionError):
            self.socket.sendall(line.encode(errors="replace"), socket.MSG_NOSIGNAL)

    def receive(self) -> list[Message]:
        """Reads once, and returns the messages that are whole. Raises EOFError at the end."""
        try:
            piece = self.socket.recv(1 << 20)
        except ConnectionError:
            piece = b""
        if not piece:
            raise EOFError
        *lines, self._rest = (self._rest + piece).split(b"\n")
        return [json.loads(line) for line in lines]
