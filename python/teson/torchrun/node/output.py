"""Passes what a launched process prints to the worker's log, its own file and the console."""

from __future__ import annotations

import codecs
import contextlib
import fcntl
import math
import os
import subprocess
import termios
import time
import tty
from concurrent.futures import Executor
from datetime import UTC, datetime

from teson.torchrun import messages
from teson.torchrun.channel import Channel
from teson.torchrun.node.contract import Contract

_LINE_BYTES_MAX = 1 << 16
# Whole lines keep the output of several ranks apart, but a prompt has no line end.
_LINE_SECONDS = 0.3


class Output:
    """Standard output (`stream` 1) or error (2) of a rank.

    `console` is the launcher's descriptor for that stream, if the node has a launcher. `storage`
    writes the file of --tee, so that a stalled disk does not hold up the node.
    """

    def __init__(
        self,
        controller: Channel,
        contract: Contract,
        stream: int,
        console: int | None,
        storage: Executor,
    ) -> None:
        self.flush_at = math.inf
        self._controller = controller
        self._rank = contract.rank
        self._is_error = stream == 2
        self._console = console
        self._storage = storage
        self._decoder = codecs.getincrementaldecoder("utf-8")(errors="replace")
        self._rest = b""
        self._has_ended = False
        path, self._prefix = contract.destinations(stream)
        self._file = None
        if path:
            path.parent.mkdir(parents=True, exist_ok=True)
            self._file = path.open("ab", buffering=0)
        # Under torchrun, such a rank writes to the launcher's own stream.
        self.is_direct = self._prefix == ""
        self.pipe, self.write_end = self._open_pipe()

    def read(self) -> None:
        try:
            piece = os.read(self.pipe, _LINE_BYTES_MAX)
        except OSError:  # A pseudo-terminal signals its end with an error.
            piece = b""
        if not piece:
            self._has_ended = True
            raise EOFError
        data = self._rest + piece
        # A progress bar has no line end, and neither has the echo of a key.
        is_due = b"\r" in piece or len(self._rest) > _LINE_BYTES_MAX or os.isatty(self.pipe)
        end = len(data) if is_due else data.rfind(b"\n") + 1
        if end or not self._rest:
            self.flush_at = time.monotonic() + _LINE_SECONDS
        self._rest = data[end:]
        if not (self._rest and self.is_direct):
            self.flush_at = math.inf
        self.write(data[:end])

    def flush(self) -> None:
        self.write(self._rest)
        self._rest = b""
        self.flush_at = math.inf

    def write(self, data: bytes, is_shown: bool = True) -> None:
        lines = [self._decoder.decode(line) for line in data.splitlines(keepends=True)]
        stamp = f"{datetime.now(UTC):%H:%M:%S.%f}"[:-3]
        logged = (
            f"{stamp} [rank {self._rank}] {line.rstrip()}\n" for line in lines if line != "\r"
        )
        with contextlib.suppress(OSError):  # A full disk must not end the training.
            os.write(1, "".join(logged).encode())
        if self._file:
            self._storage.submit(self._file.write, data)
        if lines and is_shown and self._prefix is not None:
            text = "".join(self._prefix + line for line in lines)
            self._controller.send(messages.Output(text, error=self._is_error))

    def hand_over(self) -> None:
        """Leaves a reader for children that outlive the job, or SIGPIPE would kill them."""
        self.flush()
        if self._has_ended:
            return
        target = self._console if self.is_direct else self._file
        with contextlib.suppress(OSError):
            subprocess.Popen(
                ["cat"],
                stdin=self.pipe,
                stdout=target or subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                start_new_session=True,
            )

    def _open_pipe(self) -> tuple[int, int]:
        """Opens a pseudo-terminal if the rank would write to a terminal, and otherwise a pipe.

        Progress bars, colours and line editing depend on that difference.
        """
        if self.is_direct and self._console and os.isatty(self._console):
            with contextlib.suppress(OSError):
                ours, theirs = os.openpty()
                tty.setraw(theirs)
                size = fcntl.ioctl(self._console, termios.TIOCGWINSZ, bytes(8))
                fcntl.ioctl(theirs, termios.TIOCSWINSZ, size)
                return ours, theirs
        return os.pipe()
