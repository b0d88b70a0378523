"""Hosts the job's TCPStore as torchrun's agent does: before the ranks start, and until all end.

The store's protocol changes between releases of torch, so the server is torch's own, in a process
of its own (store_server.py). The node only listens on the port. A rank that connects while the
server still imports torch waits in the socket's queue, so the ranks can start at once.
"""

from __future__ import annotations

import contextlib
import errno
import importlib.util
import os
import re
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

from teson.torchrun import messages
from teson.torchrun.channel import NODE_VARIABLE, Channel
from teson.torchrun.node.processes import socket_prefix

_OPT_OUT = "TORCH_DISABLE_SHARE_RDZV_TCP_STORE"
_BIND_SECONDS = 5  # The last attempt's server may still be dying.
_BACKLOG = 65535  # The kernel limits this to somaxconn.


def _torch_release() -> tuple[int, ...]:
    """Returns the release of this Python's torch without importing it, or () if there is none."""
    spec = importlib.util.find_spec("torch")
    if spec and spec.origin:
        with contextlib.suppress(OSError):
            text = Path(spec.origin).with_name("version.py").read_text()
            if found := re.search(r"__version__\b.*?(\d+)\.(\d+)", text):
                return tuple(map(int, found.groups()))
    return ()


def has_agent_store(options: dict[str, str]) -> bool:
    """Whether torchrun's agent would host the store. Otherwise rank 0 does."""
    if options["rank-variables"] != "torchrun" or os.environ.get(_OPT_OUT) == "1":
        return False
    is_static = options["rdzv-backend"] == "static" and options["standalone"] != "1"
    # Before 2.1, torch's server cannot take a socket.
    return _torch_release() >= ((2, 1) if is_static else (2, 4))


def _new_socket() -> socket.socket:
    """Returns a socket for all of the host's addresses, as torch's own server has."""
    if not socket.has_dualstack_ipv6():
        return socket.socket()
    made = socket.socket(socket.AF_INET6)
    made.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
    return made


class Store:
    """Reserves a free port at once, and serves the store if this node turns out to be the first."""

    def __init__(self, controller: Channel, session: int) -> None:
        self.socket = _new_socket()
        self.socket.bind(("", 0))
        # Without an agent store, this lets rank 0 bind the port too.
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self.port: int = self.socket.getsockname()[1]
        self.is_listening = False
        self._controller = controller
        self._mark = socket_prefix(session) + "store"
        self._server: subprocess.Popen[bytes] | None = None

    def listen(self, port: int) -> None:
        """Raises OSError if another program has the port."""
        if port != self.port:
            self.socket.close()
            self.socket = _new_socket()
            self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            self.port = port
            self._bind()
        self.socket.listen(_BACKLOG)
        self.is_listening = True

    def serve(self) -> None:
        """Starts the server, unless it runs already or this node does not listen."""
        if self.is_listening and not self._server:
            program = Path(__file__).with_name("store_server.py")
            self._server = subprocess.Popen(
                [sys.executable, str(program), str(self.socket.fileno()), str(self.port)],
                env=os.environ | {NODE_VARIABLE: self._mark},
                stdin=subprocess.PIPE,
                pass_fds=[self.socket.fileno()],
            )

    def check(self) -> None:
        """Replaces a server that was killed. Its clients fail when they next use the store.

        After any other end of the server, the controller falls back to a store in rank 0.
        """
        if not self._server or self._server.poll() is None:
            return
        if self._server.returncode == -signal.SIGKILL:
            self._server = None
            return self.serve()
        code = self._server.returncode
        self._controller.send(messages.StoreEnded(code if code >= 0 else 128 - code))
        self.close()

    def close(self) -> None:
        self.is_listening = False
        self.socket.close()
        if self._server:
            self._server.kill()
            self._server = None

    def _bind(self) -> None:
        deadline = time.monotonic() + _BIND_SECONDS
        while True:
            try:
                return self.socket.bind(("", self.port))
            except OSError as error:
                if error.errno != errno.EADDRINUSE or time.monotonic() > deadline:
                    text = f"the store cannot listen on port {self.port}: {error.strerror}"
                    raise OSError(f"{text}. Give another --master-port, or none") from None
            time.sleep(0.05)
