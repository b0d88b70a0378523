"""Runs common/checks/link_check.py as the node's ranks were set up, and relays its tests."""

from __future__ import annotations

import json
import os
import socket
import subprocess
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import IO

from teson.torchrun.channel import NODE_VARIABLE, Channel
from teson.torchrun.messages import BeginTests, EndTests, Setup, Test, Tested
from teson.torchrun.node.processes import RANK_MARK, kill_descendants, socket_prefix


class Checker:
    """Runs the tests of this host that the controller orders to find a faulty GPU or link."""

    def __init__(self, controller: Channel, session: int, address: str) -> None:
        self.setups: dict[int, Setup] = {}  # by rank
        self._controller = controller
        self._session = session
        self._address = address
        self._mark = f"tests{os.urandom(8).hex()}"  # Several nodes may share a host.
        self._lines: IO[str]
        self._thread = ThreadPoolExecutor(1)
        self._early_start: Future[None] | None = None  # until the next order

    def start_early(self) -> None:
        """Lets the checker import torch while the ranks are still ending."""
        if self._early_start is None:
            self._early_start = self._thread.submit(self._start, self._sorted_setups(), False)

    def obey(self, order: BeginTests | Test | EndTests) -> None:
        start = self._early_start
        self._early_start = None
        if not isinstance(order, Test) and start is None:
            kill_descendants(self._session, only=self._mark)
        if isinstance(order, BeginTests) and not order.is_live:
            kill_descendants(self._session, only=RANK_MARK)  # Old ranks may hold GPU memory.
        if isinstance(order, BeginTests) and start is None:
            start = self._thread.submit(self._start, self._sorted_setups(), order.is_live)
        if not isinstance(order, EndTests):
            self._thread.submit(self._test, order, start)

    def _sorted_setups(self) -> list[Setup]:
        return [self.setups[rank] for rank in sorted(self.setups)]

    def _test(self, order: BeginTests | Test, start: Future[None] | None) -> None:
        tested = Tested(order.round, error="the checker has ended; see `teson logs`")
        try:
            if start:
                start.result()  # This raises the start's error, if there was one.
            print(json.dumps(vars(order)), file=self._lines, flush=True)
            if answer := self._lines.readline():
                tested = Tested(order.round, **json.loads(answer))
        except ConnectionError:
            pass
        except (OSError, ValueError) as error:
            tested.error = str(error)
        self._controller.send(tested)

    def _start(self, setups: list[Setup], is_live: bool) -> None:
        setups = [each for each in setups if each.backend] or setups  # Launchers have no backend.
        if not setups:
            raise ValueError("no rank has imported torch")
        if is_live and not all(each.has_room for each in setups):
            raise ValueError("its GPUs have no memory to spare while it trains")
        program = Path(__file__).parents[2] / "common/checks/link_check.py"
        mark = {NODE_VARIABLE: socket_prefix(self._session) + self._mark}
        ours, theirs = socket.socketpair()
        with ours, theirs:
            self._lines = ours.makefile("rw")
            subprocess.Popen(
                [setups[0].python, program, self._address],
                env=setups[0].environment | mark,
                stdin=theirs.fileno(),
            )
        print(json.dumps({"setups": list(map(vars, setups))}), file=self._lines)
