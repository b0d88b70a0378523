"""Passes what a launched process prints to the worker's log, its own file and the console."""

from __future__ import annotations

import contextlib
import os
from datetime import datetime, timezone

from teson.torchrun.channel import Channel
from teson.torchrun.contract import Contract
from teson.torchrun.messages import NodeReport

_LINE_BYTES_MAX = 1 << 16


class Output:
    """One of a rank's two streams."""

    def __init__(self, controller: Channel, contract: Contract, stream: int) -> None:
        self._controller, self._rank, self._is_error = controller, contract.rank, stream == 2
        path, self._prefix = contract.destinations(stream)
        self._file = path.open("ab", buffering=0) if path else None
        self.pipe, self.write_end = os.pipe()
        self._rest = b""

    def read(self) -> None:
        if not (piece := os.read(self.pipe, _LINE_BYTES_MAX)):
            raise EOFError
        data = self._rest + piece
        # A progress bar has no line end.
        is_due = b"\r" in piece or len(self._rest) > _LINE_BYTES_MAX
        end = len(data) if is_due else data.rfind(b"\n") + 1
        self._rest = data[end:]
        self.write(data[:end])

    def flush(self) -> None:
        self.write(self._rest)
        self._rest = b""

    def write(self, data: bytes, is_shown: bool = True) -> None:
        lines = [line.decode(errors="replace") for line in data.splitlines(keepends=True)]
        stamp = f"{datetime.now(timezone.utc):%H:%M:%S.%f}"[:-3]
        with contextlib.suppress(OSError):  # A full disk must not end the training.
            os.write(
                1,
                "".join(
                    f"{stamp} [rank {self._rank}] {line.rstrip()}\n"
                    for line in lines
                    if line != "\r"
                ).encode(),
            )
            if self._file:
                self._file.write(data)
        if lines and is_shown and self._prefix is not None:
            text = "".join(self._prefix + line for line in lines)
            self._controller.send(NodeReport.OUTPUT, text=text, error=self._is_error)
