"""What a node inherits from the `teson torchrun` command that runs on its own host.

A node that was started over ssh, or by a job that Tesón has submitted, has no such launcher.
"""

from __future__ import annotations

import contextlib
import json
import os
import socket

from teson.torchrun.channel import pid_of_peer


class Launcher:
    """Holds the local launcher's command, options and standard streams, which may all be empty."""

    def __init__(self) -> None:
        # teson/torchrun/rendezvous.h sets this variable if each node has a launcher.
        own = json.loads(os.environ.pop("TESON_LAUNCHER", "{}"))
        self.command: list[str] = own.get("command", [])
        self.options: dict[str, str] = own.get("options", {})
        self.streams: dict[int, int] = {}  # copies of the launcher's descriptors 0, 1 and 2
        with contextlib.suppress(KeyError, OSError, ValueError):
            self._borrow_streams(os.environ.pop("TESON_STREAMS"))

    def merges_output(self) -> bool:
        """Whether standard output and error go to one file, as on a terminal or after 2>&1."""
        return len(self.streams) == 3 and os.path.sameopenfile(self.streams[1], self.streams[2])

    def _borrow_streams(self, name: str) -> None:
        with socket.socket(socket.AF_UNIX) as connection:
            connection.connect(f"\0{name}")
            pid_of_peer(connection)
            for stream in range(3):
                (self.streams[stream],) = socket.recv_fds(connection, 1, 1)[1]
