"""A node's view of the processes that it has launched, and of the Pythons among their descendants.

Usually the two are the same. But a launched process may be a shell or a further launcher, so each
Python connects by itself, and says which rank it is.
"""

from __future__ import annotations

import contextlib
import json
import math
import os
import re
import select
import shutil
import signal
import socket
import subprocess
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from teson.torchrun.channel import NODE_VARIABLE, STACK_SIGNAL, Channel, pid_of_peer
from teson.torchrun.contract import Contract
from teson.torchrun.link import Claim
from teson.torchrun.messages import Local, Message, NodeReport, Order
from teson.torchrun.output import Output

# After an uncaught exception, a rank may hang in NCCL's or a data loader's cleanup.
_CLEANUP_SECONDS = 10
_RANK_MARK = "rank"


def _socket_prefix(job: Message) -> str:
    return f"teson-{job['session']:016x}-"


def kill_descendants(job: Message, only: str = "") -> None:
    """Ends what the group's attempts have left on this host, even in sessions of their own.

    They are known by an inherited variable. A batch job that the script has submitted has it too,
    but is in another cgroup. `only` is how its value goes on.
    """
    mark = f"{NODE_VARIABLE}={_socket_prefix(job)}{only}".encode()
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            is_ours = mark in (process / "environ").read_bytes()
            if (
                is_ours
                and (process / "cgroup").read_text() == Path("/proc/self/cgroup").read_text()
            ):
                os.kill(int(process.name), signal.SIGKILL)


def handles(pid: int, number: int) -> bool:
    with contextlib.suppress(OSError):
        (caught,) = re.findall(r"SigCgt:\s*(\w+)", Path(f"/proc/{pid}/status").read_text())
        return bool(int(caught, 16) >> (number - 1) & 1)
    return False


class Python:
    """A connected process. Raises OSError if it has gone, or is another user's."""

    def __init__(self, launched: Launched, job: Message) -> None:
        self.launched = launched
        self.rank = launched.rank
        self.claim = Claim.NONE
        self.ignores_sigterm = False
        self.is_polled = False
        self._frames: list[str] = []
        own = {"rank": self.rank, "is_launched": not launched.has_python}
        launched.has_python = True
        self._stacks, stacks = socket.socketpair()
        self._stacks.setblocking(False)
        with launched.listener.accept()[0] as peer, stacks, tempfile.TemporaryFile("w+") as file:
            self.pid = pid_of_peer(peer)
            json.dump(job | own, file)
            file.seek(0)
            socket.send_fds(peer, [b"."], [file.fileno(), stacks.fileno()])
            self.channel = Channel(peer.detach())

    def tell(self, message: Message) -> None:
        is_poll = message["kind"] == Order.POLL
        if not (is_poll and self.is_polled):  # Polls would fill the socket of a stopped rank.
            self.is_polled |= is_poll
            self.channel.send(**message)

    def kill(self, number: int) -> None:
        with contextlib.suppress(ProcessLookupError):
            if self.pid:  # It has none here if it has left our PID namespace.
                os.kill(self.pid, number)

    def ask_for_stack(self) -> None:
        self._read_frames()  # a late answer
        if handles(self.pid, STACK_SIGNAL):
            self.kill(STACK_SIGNAL)

    def ask_for_native_stack(self, has_records: bool) -> None:
        self._frames = [line for line in self._read_frames() if line.startswith("  ")]
        if self._frames:
            self.channel.send(Local.NATIVE_STACK, records=has_records)

    def read_stack(self, deadline: float) -> str:
        lines = self._frames and self._frames + self._read_frames(deadline)
        text = "".join(f"{at.strip()}\n" for at in lines if at and "teson/torchrun/" not in at)
        self.launched.errors.write(text.encode(), is_shown=False)
        return text or "no stack: the process is stopped, or blocked in the kernel"

    def _read_frames(self, deadline: float = 0) -> list[str]:
        select.select([self._stacks], [], [], max(0, deadline - time.monotonic()))
        with contextlib.suppress(OSError):
            return self._stacks.recv(1 << 16).decode(errors="replace").splitlines()
        return []


class Checker:
    """Runs common/link_check.py as the node's ranks were set up, and relays its tests."""

    def __init__(self, controller: Channel, job: Message, address: str) -> None:
        self.setups: dict[int, Message] = {}  # by rank
        self._controller = controller
        self._job = job
        self._address = address
        self._mark = f"tests{os.urandom(8).hex()}"  # Several nodes may share a host.
        self._channel: Channel
        self._thread = ThreadPoolExecutor(1)

    def obey(self, order: Message) -> None:
        if order["kind"] != Order.TEST:
            kill_descendants(self._job, only=self._mark)
        if order["kind"] == Order.BEGIN_TESTS and not order["is_live"]:
            kill_descendants(self._job, only=_RANK_MARK)  # They may still hold GPU memory.
        if order["kind"] != Order.END_TESTS:
            self._thread.submit(self._test, order, dict(self.setups))

    def _test(self, order: Message, setups: dict[int, Message]) -> None:
        answers: list[Message] = []
        try:
            if order["kind"] == Order.BEGIN_TESTS:
                self._start([setups[rank] for rank in sorted(setups)], order["is_live"])
            self._channel.send(**order)
            while not answers:
                answers = self._channel.receive()
        except (OSError, ValueError, EOFError) as error:
            answers = [{"error": str(error) or "the checker has ended; see `teson logs`"}]
        self._controller.send(NodeReport.TESTED, round=order["round"], **answers[0])

    def _start(self, setups: list[Message], is_live: bool) -> None:
        setups = [each for each in setups if each["backend"]] or setups  # not an inner launcher's
        if not setups:
            raise ValueError("no rank has imported torch")
        if is_live and not all(each["has_room"] for each in setups):
            raise ValueError("its GPUs have no memory to spare while it trains")
        program = Path(__file__).parents[1] / "common/link_check.py"
        mark = {NODE_VARIABLE: _socket_prefix(self._job) + self._mark}
        ours, theirs = socket.socketpair()
        self._channel = Channel(ours.detach())
        with theirs:
            subprocess.Popen(
                [setups[0]["python"], program, self._address],
                env=setups[0]["environment"] | mark,
                stdin=theirs.fileno(),
            )
        self._channel.send(Local.SETUP, setups=setups)


class Launched:
    """One of the processes of --nproc-per-node."""

    def __init__(self, controller: Channel, job: Message, local_rank: int, more: list[str]) -> None:
        contract = Contract(job, local_rank)
        contract.folder.mkdir(parents=True, exist_ok=True)
        self.rank = contract.rank
        self.output = Output(controller, contract, 1)
        self.errors = Output(controller, contract, 2)
        self.has_python = False
        self.has_written = False
        self.has_ended = False
        self._controller = controller
        self._kill_at = math.inf
        self._is_killed = False
        self._has_raised = False
        self._signal: int | None = None  # with which it is being terminated
        self._staged: set[str] = set()

        environment = contract.environment()
        environment[NODE_VARIABLE] = _socket_prefix(job) + _RANK_MARK + os.urandom(8).hex()
        self.listener = socket.socket(socket.AF_UNIX)
        self.listener.bind(f"\0{environment[NODE_VARIABLE]}")
        self.listener.listen()
        if job["options"]["resume-check"] != "off":
            folders = (str(Path(__file__).with_name("site")), environment.get("PYTHONPATH"))
            environment["PYTHONPATH"] = ":".join(filter(None, folders))
        self.process = subprocess.Popen(
            contract.command(more),
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=self.output.write_end,
            stderr=self.errors.write_end,
        )
        os.close(self.output.write_end)
        os.close(self.errors.write_end)

    def on_staged(self, path: str) -> None:
        self._staged = {*filter(os.path.exists, self._staged), path}

    def on_raised(self, cause: str, traceback: str) -> None:
        self.errors.write(traceback.encode(), is_shown=False)
        self._has_raised = True
        self._kill_at = min(self._kill_at, time.monotonic() + _CLEANUP_SECONDS)
        if self._signal is None:
            self._report_failure(cause, traceback)

    def terminate(self, number: int, seconds: int) -> None:
        self._signal = number
        self._kill_at = min(self._kill_at, time.monotonic() + seconds)

    def is_over(self, ranks: list[Python]) -> bool:
        """Kills it and its ranks when that is due. A shell may end before they have saved."""
        if self.process.poll() is not None and (self._signal is None or not ranks):
            return True
        if time.monotonic() >= self._kill_at and not self._is_killed:
            self._is_killed = True
            self.process.kill()
            for rank in ranks:
                rank.kill(signal.SIGKILL)
        # One that hangs in a driver cannot die, and must not hold up the restart.
        return time.monotonic() >= self._kill_at + _CLEANUP_SECONDS

    def report_end(self) -> None:
        self.has_ended = True
        self.output.flush()
        self.errors.flush()
        for path in self._staged:
            shutil.rmtree(path, ignore_errors=True)
        code = self.process.returncode
        is_obedient = self._signal is not None and (
            self._is_killed or code >= 0 or -code == self._signal
        )
        if code and not self._has_raised and not is_obedient:
            names = {-each.value: each.name for each in signal.Signals}
            self._report_failure(names.get(code, f"exit code {code}"))
        # A handler of the signal may have saved, and then exited with any status.
        is_orderly = is_obedient and not self._is_killed and not self._has_raised
        is_clean = code == 0 or (is_orderly and (code > 0 or not self.has_written))
        self._controller.send(NodeReport.EXITED, clean=is_clean, survives=code is None)

    def _report_failure(self, cause: str, traceback: str = "") -> None:
        self._controller.send(NodeReport.FAILED, rank=self.rank, cause=cause, traceback=traceback)
