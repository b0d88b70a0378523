"""Decides what becomes of a SIGTERM that a rank or its worker has deferred (../sigterm.py)."""

from __future__ import annotations

import ctypes
import math
import os
import signal
import socket
import struct
import time
from collections.abc import Container

# A scheduler signals the processes of a job one by one, in any order.
_SPREAD_SECONDS = 2
_CREDENTIALS = struct.Struct("3i")  # the process, user and group


class DeferredSigterms:
    """Sends each deferred SIGTERM back, unless the job stops or this node has got one too."""

    def __init__(self) -> None:
        self.address = f"teson-sigterm-{os.urandom(8).hex()}"
        self.socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
        self.socket.bind(f"\0{self.address}")
        self.pending: dict[int, float] = {}  # when each process has deferred the signal
        self._own_signal_at = -math.inf

    def read(self) -> None:
        ((_, _, credentials),) = self.socket.recvmsg(1, socket.CMSG_SPACE(_CREDENTIALS.size))[1]
        pid = _CREDENTIALS.unpack(credentials)[0]
        if pid:  # The ID is 0 if the process is outside our PID namespace.
            self.pending.setdefault(pid, time.monotonic())

    def on_own_signal(self) -> None:
        self._own_signal_at = time.monotonic()

    def settle(self, is_stop: bool) -> None:
        """To be called often while the ranks run."""
        for pid, deferred_at in list(self.pending.items()):
            if is_stop or self._own_signal_at > deferred_at - _SPREAD_SECONDS:
                del self.pending[pid]
            elif time.monotonic() > deferred_at + _SPREAD_SECONDS:
                self._send_back(pid)

    def settle_at_end(self, only: Container[int] | None) -> None:
        """The node itself is ending its ranks. Processes other than `only` live on meanwhile."""
        for pid in list(self.pending):
            if only is None or pid in only:
                self._send_back(pid)
        self.pending.clear()

    def _send_back(self, pid: int) -> None:
        """The handler lets a signal pass that comes by sigqueue."""
        del self.pending[pid]
        ctypes.CDLL(None).sigqueue(pid, signal.SIGTERM, ctypes.c_void_p())
