"""Runs the ranks of one node for one attempt. Its standard input is a socket to the keeper, and its
standard output is the worker's log. The controller makes all decisions."""

from __future__ import annotations

import contextlib
import json
import math
import os
import select
import signal
import socket
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime, timezone
from pathlib import Path
from typing import Any, Callable

from teson.common.script_copy import current_script
from teson.torchrun.channel import DESCRIPTORS, STACK_SIGNAL, Channel, Message
from teson.torchrun.checkpoints import resume_arguments
from teson.torchrun.contract import Contract, local_world_size

# After an uncaught exception, a rank may hang in NCCL's or a data loader's cleanup.
_CLEANUP_SECONDS = 10
_STACK_SECONDS, _NATIVE_STACK_SECONDS = 0.5, 10
_LINE_BYTES_MAX = 1 << 16
_LAST_READS_MAX = 64  # A rank's children may go on printing after it has ended.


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
            self._controller.send("output", text=text, error=self._is_error)


class Rank:
    def __init__(self, controller: Channel, job: Message, local_rank: int, more: list[str]) -> None:
        contract = Contract(job, local_rank)
        contract.folder.mkdir(parents=True, exist_ok=True)
        self._controller, self.number = controller, contract.rank
        self._out, self._err = Output(controller, contract, 1), Output(controller, contract, 2)
        ours, theirs = socket.socketpair()
        self._channel = Channel(ours.detach())
        self._stacks, stacks = os.pipe()
        os.set_blocking(self._stacks, False)
        self._frames: list[str] = []
        environment = contract.environment()
        with theirs, tempfile.TemporaryFile("w", buffering=1) as start:
            print(json.dumps(job | {"rank": self.number}), file=start)
            shared = (theirs.fileno(), start.fileno(), stacks)
            if job["options"]["resume-check"] != "off":
                environment[DESCRIPTORS] = json.dumps([os.fstat(shared[0]).st_ino, *shared])
                folders = (str(Path(__file__).with_name("site")), environment.get("PYTHONPATH"))
                environment["PYTHONPATH"] = ":".join(filter(None, folders))
            self.process = subprocess.Popen(
                contract.command(more),
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=self._out.write_end,
                stderr=self._err.write_end,
                pass_fds=shared,
            )
        for descriptor in (stacks, self._out.write_end, self._err.write_end):
            os.close(descriptor)
        self.readers: dict[int, Callable[[], None]] = {
            self._out.pipe: self._out.read,
            self._err.pipe: self._err.read,
            self._channel.socket.fileno(): self._read_probe,
        }
        self.kill_at = math.inf
        self.has_ended = False
        self._probe: int | None = None  # Its pid; the process may be a shell around it.
        self._is_polled = self._has_raised = self._has_written = self._ignores_sigterm = False
        self._signal: int | None = None  # with which it is being terminated
        self._staged: set[str] = set()
        self._originals: dict[str, str] = {}

    def _read_probe(self) -> None:
        for message in self._channel.receive():
            kind = message["kind"]
            self._is_polled &= kind not in ("attached", "collectives")
            if kind == "attached":
                self._probe = message["pid"]
            elif kind == "ignores_sigterm":
                self._ignores_sigterm = True
            elif kind == "staged":
                self._staged = {*filter(os.path.exists, self._staged), message["path"]}
            elif kind == "original":
                self._originals[message["copy"]] = message["path"]
            elif kind == "raised":
                self._err.write(message["traceback"].encode(), is_shown=False)
                self._has_raised = True
                self.kill_at = min(self.kill_at, time.monotonic() + _CLEANUP_SECONDS)
                if self._signal is None:
                    self._controller.send(**message | {"kind": "failed"}, rank=self.number)
            else:
                self._has_written |= kind == "write"
                is_of_node = kind in ("warning", "refused")
                self._controller.send(**message, rank=None if is_of_node else self.number)

    def tell(self, message: Message) -> None:
        if message["kind"] == "verdict" and message["accepted"]:
            self._settle_originals(restores=False)
        # Polls would fill the socket of a rank that is stopped.
        if self._probe and not (self._is_polled and message["kind"] == "poll"):
            self._is_polled |= message["kind"] == "poll"
            self._channel.send(**message)

    def _settle_originals(self, restores: bool) -> None:
        """Of the files that the script has replaced before its resume was checked."""
        while self._originals:
            copy, path = self._originals.popitem()
            with contextlib.suppress(OSError):
                if restores:
                    os.replace(copy, path)
                os.unlink(copy)

    def ask_for_stack(self) -> None:
        self._read_frames()  # a late answer
        with contextlib.suppress(ProcessLookupError):
            if self._probe and os.getpgid(self._probe) == os.getpgrp():
                os.kill(self._probe, STACK_SIGNAL)

    def _read_frames(self, deadline: float = 0) -> list[str]:
        select.select([self._stacks], [], [], max(0, deadline - time.monotonic()))
        with contextlib.suppress(BlockingIOError):
            return os.read(self._stacks, 1 << 16).decode(errors="replace").splitlines()
        return []

    def ask_for_native_stack(self) -> None:
        self._frames = [line for line in self._read_frames() if line.startswith("  ")]
        if self._frames:
            self.tell({"kind": "native_stack"})

    def read_stack(self, deadline: float) -> str:
        lines = self._frames and self._frames + self._read_frames(deadline)
        text = "".join(f"{at.strip()}\n" for at in lines if at and "teson/torchrun/" not in at)
        self._err.write(text.encode(), is_shown=False)
        if self.has_ended or not self._probe:
            return "has exited" if self.has_ended else "has not imported torch"
        return text or "no stack: the process is stopped, or blocked in the kernel"

    def terminate(self, number: int, seconds: int) -> None:
        self._signal = number
        is_at_once = number == signal.SIGKILL or (
            number == signal.SIGTERM and self._ignores_sigterm
        )
        self.kill_at = min(self.kill_at, time.monotonic() + (0 if is_at_once else seconds))

    def reap(self) -> None:
        is_killed = self.process.poll() is None and time.monotonic() >= self.kill_at
        if is_killed:
            self.process.kill()
            # One that hangs in a driver cannot die, and must not hold up the restart.
            with contextlib.suppress(subprocess.TimeoutExpired):
                self.process.wait(_CLEANUP_SECONDS)
        elif self.process.returncode is None:
            return
        for _ in range(_LAST_READS_MAX):
            _read_ready([self.readers], 0)
        self._out.flush()
        self._err.flush()
        self.has_ended, code = True, self.process.returncode
        is_obedient = self._signal is not None and (is_killed or code >= 0 or -code == self._signal)
        if code and not self._has_raised and not is_obedient:
            names = {-each.value: each.name for each in signal.Signals}
            cause = names.get(code, f"exit code {code}")
            self._controller.send("failed", rank=self.number, cause=cause, traceback="")
        self._settle_originals(restores=code != 0)
        for path in self._staged:
            with contextlib.suppress(OSError):
                os.unlink(path)
        # A handler of the signal may have saved, and then exited with any status.
        is_orderly = is_obedient and not is_killed and not self._has_raised
        is_clean = code == 0 or (is_orderly and (code > 0 or not self._has_written))
        self._controller.send("exited", rank=self.number, clean=is_clean)


def _read_ready(tables: list[dict[int, Callable[[], Any]]], seconds: float) -> None:
    owners = {descriptor: table for table in tables for descriptor in table}
    poll = select.poll()
    for descriptor in owners:
        poll.register(descriptor, select.POLLIN)
    for descriptor, _ in poll.poll(1000 * seconds):
        try:
            owners[descriptor][descriptor]()
        except EOFError:
            del owners[descriptor][descriptor]


class Node:
    def __init__(self, address: str) -> None:
        self._controller, self._address = Channel(0), address
        self._job: Message = {}
        self._ranks: list[Rank] = []
        self._surveys = ThreadPoolExecutor(1)  # Polls must pass meanwhile, or all ranks seem hung.
        self._port = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET)

    def run(self) -> None:
        signals, wakeup = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        signal.set_wakeup_fd(wakeup)
        # Unlike SIG_IGN, a handler is not inherited by the ranks.
        for name in ("CHLD", "INT", "TERM", "HUP", "QUIT", "USR1", "USR2"):
            signal.signal(getattr(signal, f"SIG{name}"), lambda *_: None)
        readers: dict[int, Callable[[], Any]] = {
            0: self._obey,
            signals: lambda: self._on_signals(os.read(signals, 256)),
        }
        self._controller.send("hello")
        while 0 in readers:
            _read_ready([readers, *(rank.readers for rank in self._ranks)], 0.5)
            running = [rank for rank in self._ranks if not rank.has_ended]
            for rank in running:
                rank.reap()
            if running and all(rank.has_ended for rank in running):
                self._controller.send("ended")

    def _obey(self) -> None:
        for message in self._controller.receive():
            kind = message["kind"]
            if kind in ("prepare", "start"):
                self._job |= message
                try:
                    self._prepare() if kind == "prepare" else self._start()
                except (OSError, ValueError) as error:
                    self._controller.send("refused", text=str(error))
            elif kind == "terminate":
                self._terminate(message["signal"])
            elif kind == "stacks":
                self._surveys.submit(self._send_stacks, to_keeper=False)
            else:
                for rank in self._ranks:
                    if message.get("rank", rank.number) == rank.number:
                        rank.tell(message)

    def _prepare(self) -> None:
        options = self._job["options"]
        self._job["ranks"] = local_world_size(options["nproc-per-node"])
        # It reserves the port for rank 0's store, which also sets SO_REUSEADDR.
        self._port.bind((self._address, 0))
        self._port.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        address, port = self._address, self._port.getsockname()[1]
        if self._job["nodes"] == 1 and options["standalone"] != "1" and not options["replicas"]:
            address, port = (
                options["master-addr"] or address,
                int(options["master-port"] or 0) or port,
            )
        self._controller.send("ready", ranks=self._job["ranks"], address=address, port=port)

    def _start(self) -> None:
        job, more = self._job, []
        if "1" not in (job["options"]["module"], job["options"]["no-python"]):
            script = current_script(job["command"][0], os.path.dirname(job["logs"]))
            if not os.path.exists(script):
                raise ValueError(f"there is no script '{script}' in '{os.getcwd()}'")
            job["command"][0] = script
        try:
            more = resume_arguments(job["options"]["resume"], job["saves"])
        except LookupError as error:
            self._controller.send("warning", text=str(error))
        self._ranks = [Rank(self._controller, job, each, more) for each in range(job["ranks"])]

    def _terminate(self, number: int) -> None:
        if number == signal.SIGKILL:
            self._surveys.submit(lambda: None).result()  # The stacks of a hang come first.
        for rank in self._ranks:
            rank.terminate(number, int(self._job["options"]["shutdown-timeout"]))
        if number != signal.SIGKILL:
            os.killpg(0, number)  # The ranks' children get it too, and the keeper ignores it.
            os.killpg(0, signal.SIGCONT)

    def _send_stacks(self, to_keeper: bool) -> None:
        for rank in self._ranks:
            rank.ask_for_stack()
        time.sleep(_STACK_SECONDS)
        for rank in self._ranks:
            rank.ask_for_native_stack()
        deadline = time.monotonic() + _NATIVE_STACK_SECONDS
        texts = [rank.read_stack(deadline) for rank in self._ranks]
        if to_keeper:
            return self._controller.send("stacks", texts=texts)
        for rank, text in zip(self._ranks, texts):
            self._controller.send("stack", rank=rank.number, text=text)

    def _on_signals(self, numbers: bytes) -> None:
        if signal.SIGQUIT in numbers:
            self._surveys.submit(self._send_stacks, to_keeper=True)


def main() -> None:
    Node(sys.argv[1]).run()
    os.killpg(0, signal.SIGKILL)  # The keeper is gone, and perhaps also who would reap its group.
