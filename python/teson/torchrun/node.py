"""Runs the ranks of one node for one attempt. Its standard input is a socket to the keeper, and its
standard output is the worker's log. The controller makes all decisions."""

from __future__ import annotations

import contextlib
import functools
import os
import select
import signal
import socket
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Callable

from teson.common.kept_files import KeptFiles
from teson.common.script_copy import current_script
from teson.torchrun.channel import Channel
from teson.torchrun.checkpoints import resume_arguments
from teson.torchrun.contract import local_world_size
from teson.torchrun.messages import Local, Message, NodeReport, Order, RankReport
from teson.torchrun.processes import Checker, Launched, Python, handles, kill_descendants
from teson.torchrun.snapshots import files as snapshot_files

_STACK_SECONDS = 0.5
_NATIVE_STACK_SECONDS = 10
_LAST_READS_MAX = 64  # A rank's children may go on printing after it has ended.
_KEEPER = 0


class Node:
    def __init__(self, address: str) -> None:
        self._controller = Channel(_KEEPER)
        self._address = address
        self._job: Message = {}
        self._checker = Checker(self._controller, self._job, address)
        self._launched: list[Launched] = []
        self._pythons: list[Python] = []
        self._ranks: dict[int, Python] = {}
        self._readers: dict[int, Callable[[], None]] = {_KEEPER: self._obey}
        self._may_have_exits = False  # Until then, the loop need not look at each process.
        # Polls must pass meanwhile, or all ranks seem hung.
        self._surveys = ThreadPoolExecutor(1)
        self._file_work = ThreadPoolExecutor(1)
        self._port = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET)

    def run(self) -> None:
        signals, wakeup = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        signal.set_wakeup_fd(wakeup)
        # Unlike SIG_IGN, a handler is not inherited by the ranks.
        for name in ("CHLD", "INT", "TERM", "HUP", "QUIT", "USR1", "USR2"):
            signal.signal(getattr(signal, f"SIG{name}"), lambda *_: None)
        self._readers[signals] = lambda: self._on_signals(os.read(signals, 256))
        self._controller.send(NodeReport.HELLO)
        while _KEEPER in self._readers:
            self._read_ready(seconds=0.5 if self._may_have_exits else 60)
            if self._may_have_exits:
                self._reap()

    def _read_ready(self, seconds: float, obeys: bool = True) -> None:
        poll = select.poll()
        for descriptor in self._readers:
            if obeys or descriptor != _KEEPER:
                poll.register(descriptor, select.POLLIN)
        for descriptor, _ in poll.poll(1000 * seconds):
            try:
                self._readers[descriptor]()
            except EOFError:
                del self._readers[descriptor]

    def _ranks_of(self, launched: Launched) -> list[Python]:
        return [each for each in self._ranks.values() if each.launched is launched]

    def _reap(self) -> None:
        running = [each for each in self._launched if not each.has_ended]
        for launched in running:
            if launched.is_over(self._ranks_of(launched)):
                for _ in range(_LAST_READS_MAX):
                    self._read_ready(seconds=0, obeys=False)
                launched.report_end()
        if running and all(each.has_ended for each in running):
            self._controller.send(NodeReport.ENDED)

    def _obey(self) -> None:
        for message in self._controller.receive():
            kind = message["kind"]
            if kind in (Order.PREPARE, Order.START):
                self._job |= message
                try:
                    (self._prepare if kind == Order.PREPARE else self._start)()
                except (OSError, ValueError) as error:
                    self._controller.send(NodeReport.REFUSED, text=str(error))
            elif kind == Order.SIGNAL:
                self._pass_on(message["signal"])
            elif kind == Order.TERMINATE:
                self._terminate(message["signal"])
            elif kind == Order.STACKS:
                self._surveys.submit(self._send_stacks, has_records="records" in message)
            elif kind in (Order.BEGIN_TESTS, Order.TEST, Order.END_TESTS):
                self._checker.obey(message)
            elif kind == Order.SETTLE:
                self._file_work.submit(self._settle, message)
            elif kind == Order.VERDICT:
                self._job["verdict"] = message["verdict"]
                for python in self._pythons:
                    python.tell(message)
            else:
                for rank, python in self._ranks.items():
                    if message.get("rank", rank) == rank:
                        python.tell(message)

    def _prepare(self) -> None:
        options = self._job["options"]
        kill_descendants(self._job)
        self._settle(self._job)
        self._job["ranks"] = local_world_size(options["nproc-per-node"])
        # It reserves the port for rank 0's store, which also sets SO_REUSEADDR.
        self._port.bind((self._address, 0))
        self._port.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        address = self._address
        port = self._port.getsockname()[1]
        if self._job["nodes"] == 1 and options["standalone"] != "1" and not options["replicas"]:
            address = options["master-addr"] or address
            port = int(options["master-port"] or 0) or port
        given = os.environ.get("TESON_NODE_RANK")
        self._controller.send(
            NodeReport.READY,
            node_rank=int(given) if given else None,
            ranks=self._job["ranks"],
            address=address,
            port=port,
        )

    def _start(self) -> None:
        job = self._job
        job["folder"] = os.getcwd()
        job["attempt_began_ns"] = time.time_ns()
        if "1" not in (job["options"]["module"], job["options"]["no-python"]):
            script = current_script(job["command"][0], os.path.dirname(job["logs"]))
            if not os.path.exists(script):
                raise ValueError(f"there is no script '{script}' in '{os.getcwd()}'")
            job["command"][0] = script
        resume = resume_arguments(job)
        if resume.warning:
            self._controller.send(NodeReport.WARNING, text=resume.warning)
        self._controller.send(NodeReport.CHOSE, paths=resume.chosen, has_earlier=resume.has_earlier)
        for local_rank in range(job["ranks"]):
            launched = Launched(self._controller, job, local_rank, resume.words)
            self._launched.append(launched)
            self._readers[launched.output.pipe] = launched.output.read
            self._readers[launched.errors.pipe] = launched.errors.read
            self._readers[launched.listener.fileno()] = functools.partial(self._accept, launched)

    def _accept(self, launched: Launched) -> None:
        with contextlib.suppress(OSError):
            python = Python(launched, self._job)
            self._pythons.append(python)
            self._readers[python.channel.socket.fileno()] = functools.partial(self._hear, python)

    def _hear(self, python: Python) -> None:
        try:
            messages = python.channel.receive()
        except EOFError:
            self._pythons.remove(python)
            self._leave(python)
            raise
        for message in messages:
            kind = message["kind"]
            if kind == RankReport.JOINED:
                self._join(python, message)
            if kind == Local.IGNORES_SIGTERM:
                python.ignores_sigterm = True
            elif kind == Local.SETUP:
                if self._ranks.get(python.rank) is python:
                    self._checker.setups[python.rank] = message
            elif kind == Local.STAGED:
                python.launched.on_staged(message["path"])
            elif kind == Local.RAISED:
                self._may_have_exits = True
                python.launched.on_raised(message["cause"], message["traceback"])
            elif kind in (NodeReport.WARNING, NodeReport.REFUSED, NodeReport.CHOSE):
                self._controller.send(**message)
            elif self._ranks.get(python.rank) is python:
                python.is_polled &= kind != RankReport.COLLECTIVES
                python.launched.has_written |= kind == RankReport.WRITE and bool(message["paths"])
                message["rank"] = python.rank
                self._controller.send(**message)
            elif message.get("waits"):
                python.channel.send(Order.MAY_WRITE)

    def _join(self, python: Python, message: Message) -> None:
        if python.rank != message["rank"]:
            self._leave(python)
        python.rank = message["rank"]
        python.claim = message["claim"]
        python.is_polled = False
        if self._ranks.setdefault(python.rank, python).claim < python.claim:
            self._ranks[python.rank] = python

    def _leave(self, python: Python) -> None:
        if self._ranks.get(python.rank) is python:
            del self._ranks[python.rank]
            self._controller.send(RankReport.LEFT, rank=python.rank)

    def _pass_on(self, number: int) -> None:
        """Only to processes that handle it, since it would kill the others."""
        for launched in (each for each in self._launched if not each.has_ended):
            ranks = self._ranks_of(launched)
            pids = [each.pid for each in ranks] or [launched.process.pid]
            for pid in (each for each in pids if handles(each, number)):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, number)
                    self._controller.send(NodeReport.SIGNALLED, signal=number)

    def _terminate(self, number: int) -> None:
        self._may_have_exits = True
        if number == signal.SIGKILL:
            self._surveys.submit(lambda: None).result()  # The stacks of a hang come first.
        for launched in self._launched:
            is_deaf = any(each.ignores_sigterm for each in self._ranks_of(launched))
            is_at_once = number == signal.SIGKILL or (number == signal.SIGTERM and is_deaf)
            seconds = 0 if is_at_once else int(self._job["options"]["shutdown-timeout"])
            launched.terminate(number, seconds)
        if number != signal.SIGKILL:
            os.killpg(0, number)  # The ranks' children get it too, and the keeper ignores it.
            os.killpg(0, signal.SIGCONT)

    def _settle(self, message: Message) -> None:
        kept = Path(self._job["kept"])
        try:
            if message.get("kills"):
                kill_descendants(self._job)
            snapshots = map(Path, message.get("snapshots", []))
            snapshot_files.remove(snapshots, is_first_node=self._job.get("node") == 0)
            if message.get("is_last", True):  # No rank runs.
                prefix = snapshot_files.staging_prefix(self._job["kept"])
                snapshot_files.remove(snapshot_files.MEMORY.glob(f"{prefix}*"))
            for label in message["restore"]:
                # The first of the nodes that share the folder does it. Locks may be local.
                claim = f"claim-{self._job['instance']}-{message['kind']}"
                try:
                    (kept / label / claim).mkdir()
                except (FileExistsError, FileNotFoundError):
                    continue
                KeptFiles(kept / label).restore(aside=KeptFiles(kept / f"{label}-undone"))
            for label in message["discard"]:
                KeptFiles(kept / label).discard()
        except OSError as error:
            text = f"some files could not be put back from '{kept}': {error}"
            self._controller.send(NodeReport.WARNING, text=text)
        finally:
            if message.get("is_last"):
                self._controller.send(NodeReport.SETTLED)

    def _send_stacks(self, to_keeper: bool = False, has_records: bool = False) -> None:
        ranks = dict(self._ranks)
        texts = {
            each.rank: "has exited" if each.has_ended else "has not imported torch"
            for each in self._launched
            if all(python.launched is not each for python in ranks.values())
        }
        for python in ranks.values():
            python.ask_for_stack()
        time.sleep(_STACK_SECONDS)
        for python in ranks.values():
            python.ask_for_native_stack(has_records)
        deadline = time.monotonic() + _NATIVE_STACK_SECONDS
        texts |= {rank: python.read_stack(deadline) for rank, python in ranks.items()}
        if to_keeper:
            return self._controller.send(NodeReport.STACKS, texts=[texts[n] for n in sorted(texts)])
        for rank, text in texts.items():
            self._controller.send(RankReport.STACK, rank=rank, text=text)

    def _on_signals(self, numbers: bytes) -> None:
        self._may_have_exits |= signal.SIGCHLD in numbers and bool(self._launched)
        if signal.SIGQUIT in numbers:
            self._surveys.submit(self._send_stacks, to_keeper=True)


def main() -> None:
    Node(sys.argv[1]).run()
    os.killpg(0, signal.SIGKILL)  # The keeper is gone, and perhaps also who would reap its group.
