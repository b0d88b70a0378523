"""Runs the ranks of one node for one attempt, as torchrun's agent does.

The controller makes all decisions. Orders arrive on standard input, which is a socket to the
*keeper*, the C++ process that has started this process. Standard output is the worker's log.
"""

from __future__ import annotations

import contextlib
import functools
import os
import select
import signal
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from teson.common.script_copy import current_script
from teson.torchrun import messages
from teson.torchrun.channel import Channel
from teson.torchrun.checkpoints import NO_PATTERN
from teson.torchrun.files import spans
from teson.torchrun.messages import Topic
from teson.torchrun.node.activity import Rest
from teson.torchrun.node.checker import Checker
from teson.torchrun.node.contract import local_world_size
from teson.torchrun.node.inputs import InputRecorder
from teson.torchrun.node.launcher import Launcher
from teson.torchrun.node.processes import Launched, Python, Watchdog, handles, kill_descendants
from teson.torchrun.node.sigterms import DeferredSigterms
from teson.torchrun.node.storage import Storage, write_record
from teson.torchrun.node.store import Store, has_agent_store

_STACK_SECONDS = 0.5
_NATIVE_STACK_SECONDS = 10
_LAST_READS_MAX = 64  # A rank's children may go on printing after it has ended.
_KEEPER = 0


class Node:
    """An event loop that obeys the controller, and forwards the ranks' reports and output."""

    # The order Prepare sets the first four fields, and the order Start sets the job.
    _prepared: messages.Prepare
    _storage: Storage
    _checker: Checker
    _store: Store
    _job: messages.Job

    def __init__(self, address: str) -> None:
        self._controller = Channel(_KEEPER)
        self._address = address
        self._launcher = Launcher()
        self._watchdog = Watchdog()
        self._inputs = InputRecorder(self._controller)
        self._size = 0  # the number of processes to launch
        self._launched: list[Launched] = []
        self._pythons: list[Python] = []
        self._ranks: dict[int, Python] = {}
        self._readers: dict[int, Callable[[], None]] = {_KEEPER: self._read_orders}
        self._sigterms = DeferredSigterms()
        self._readers[self._sigterms.socket.fileno()] = self._sigterms.read
        self._rest = Rest()
        self._is_terminating = False
        self._is_stop = False
        self._may_have_exits = False  # While False, the loop need not look at each process.
        # Stacks are collected on a thread, since all ranks would seem hung if polls had to wait.
        self._surveys = ThreadPoolExecutor(1)

    def run(self) -> None:
        signals, wakeup = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        signal.set_wakeup_fd(wakeup)
        # Unlike SIG_IGN, a handler is not inherited by the ranks.
        for name in ("CHLD", "INT", "TERM", "HUP", "QUIT", "USR1", "USR2"):
            signal.signal(getattr(signal, f"SIG{name}"), lambda *_: None)
        self._readers[signals] = lambda: self._on_signals(os.read(signals, 256))
        self._controller.send(messages.Hello())
        while _KEEPER in self._readers:
            outputs = [output for each in self._launched for output in each.outputs]
            waits = (max(0, each.flush_at - time.monotonic()) for each in outputs)
            is_alert = self._may_have_exits or self._sigterms.pending
            self._read_ready(seconds=min([0.5 if is_alert else 60, *waits]))
            self._settle_sigterms()
            for output in outputs:
                if time.monotonic() >= output.flush_at:
                    output.flush()
            if self._may_have_exits:
                self._reap()

    def _read_ready(self, seconds: float, obeys: bool = True) -> None:
        poll = select.poll()
        for descriptor in self._readers:
            if obeys or descriptor != _KEEPER:
                poll.register(descriptor, select.POLLIN)
        for descriptor, _ in poll.poll(1000 * seconds):
            try:
                if descriptor in self._readers:  # An order may have just handed a pipe over.
                    self._readers[descriptor]()
            except EOFError:
                del self._readers[descriptor]

    def _settle_sigterms(self) -> None:
        if not self._is_terminating:
            return self._sigterms.settle(self._is_stop)
        # At a stop, a handler of the script's own may still need a batch before it saves.
        ranks = {each.pid for each in self._ranks.values()}
        self._sigterms.settle_at_end(only=ranks if self._is_stop else None)

    def _ranks_of(self, launched: Launched) -> list[Python]:
        return [each for each in self._ranks.values() if each.launched is launched]

    def _report(self, rank: int, report: messages.RankReport) -> None:
        report.rank = rank
        self._controller.send(report)

    def _reap(self) -> None:
        """Reports the processes that have ended, after reading their last output."""
        running = [each for each in self._launched if not each.has_ended]
        for launched in running:
            if launched.is_over(self._ranks_of(launched)):
                for _ in range(_LAST_READS_MAX):
                    self._read_ready(seconds=0, obeys=False)
                launched.report_end()
                self._watchdog.watch(self._launched)
        if running and all(each.has_ended for each in running):
            self._controller.send(messages.Ended())

    def _read_orders(self) -> None:
        for order in self._controller.receive():
            try:
                if isinstance(order, messages.Prepare):
                    self._prepare(order)
                elif isinstance(order, messages.Survey):
                    changes = self._inputs.compare(order.past, order.command, self._describe_size())
                    self._storage.survey(order, changes)
                elif isinstance(order, messages.Start):
                    self._start(order)
                elif self._launched:
                    self._obey(order)
            except (OSError, ValueError) as error:
                self._controller.send(messages.Refused(str(error)))

    def _obey(self, order: messages.Message) -> None:
        if isinstance(order, messages.Signal):
            self._pass_on(order.signal)
        elif isinstance(order, messages.Stopping):
            self._is_stop = True
        elif isinstance(order, messages.Terminate):
            self._terminate(order.signal)
            if order.tests_follow:
                self._checker.start_early()
        elif isinstance(order, messages.DumpStacks):
            self._surveys.submit(self._send_stacks, order)
        elif isinstance(order, (messages.BeginTests, messages.Test, messages.EndTests)):
            self._checker.obey(order)
        elif isinstance(order, messages.Settle):
            self._settle(order)
        elif isinstance(order, messages.GiveVerdict):
            self._job.take_verdict(order)
            for python in self._pythons:
                python.channel.send(order)
        elif isinstance(order, messages.Poll):
            for rank, python in self._ranks.items():
                if python.is_blocked():
                    self._report(rank, messages.Blocked())
                python.poll(self._is_terminating)
            if self._is_terminating:
                self._report_if_idle()
            elif order.is_starting:
                self._report_rest()
        else:
            for rank, python in self._ranks.items():
                if not isinstance(order, messages.MayWrite) or order.rank == rank:
                    python.channel.send(order)

    def _prepare(self, order: messages.Prepare) -> None:
        """Cleans up after the last attempt, and reports this node's ranks, address and port."""
        options = order.options
        own_id = self._launcher.options.get("rdzv-id", options["rdzv-id"])
        if options["rdzv-backend"] == "c10d" and own_id != options["rdzv-id"]:
            raise ValueError("its --rdzv-id is another job's; give each job a port of its own")
        options |= self._launcher.options
        self._prepared = order
        self._storage = Storage(self._controller, order)
        self._checker = Checker(self._controller, order.session, self._address)
        kill_descendants(order.session)
        self._storage.restore(order)
        self._size = local_world_size(options["nproc-per-node"], order.ranks_before)
        self._store = Store(self._controller, order.session)
        address = self._address
        port = self._store.port
        # With a launcher on each node, the controller has the port of the options.
        is_alone = order.nodes == 1 and not options["replicas"] and not self._launcher.command
        if is_alone and options["standalone"] != "1":
            address = options["master-addr"] or address
            port = int(options["master-port"] or 0) or port
        given = self._launcher.options.get("node-rank")
        self._controller.send(
            messages.Ready(
                ranks=self._size,
                address=address,
                port=port,
                has_store=has_agent_store(options),
                node_rank=int(given) if given else None,
                command=self._launcher.command,
            )
        )

    def _start(self, order: messages.Start) -> None:
        job = self._job = messages.Job(
            **vars(self._prepared),
            **vars(order),
            ranks=self._size,
            own_address=self._address,
            sigterm_address=self._sigterms.address,
            folder=os.getcwd(),
            attempt_began_ns=time.time_ns(),
        )
        if "1" not in (job.options["module"], job.options["no-python"]):
            self._find_script()
        for path in job.resume_paths:
            if path != NO_PATTERN and not os.path.exists(path):
                text = f"--resume names '{path}', which only some nodes find. "
                text += "Keep checkpoints where all nodes see them"
                self._controller.send(messages.Notice(Topic.NOT_CHECKED, text))
        if job.node == 0:
            size = self._describe_size()
            run_folder = os.path.dirname(job.logs)
            self._storage.thread.submit(self._inputs.begin, job.command, size, run_folder)
        if job.node == 0 and job.has_store:
            self._open_store()
        for local_rank in range(job.ranks):
            launched = Launched(self._controller, job, local_rank, self._launcher, self._storage)
            self._launched.append(launched)
            self._watchdog.watch(self._launched)
            self._readers |= {each.pipe: each.read for each in launched.outputs}
            self._readers[launched.listener.fileno()] = functools.partial(self._accept, launched)

    def _open_store(self) -> None:
        self._store.listen(self._job.port)
        if self._job.options["no-python"] != "1":
            return self._store.serve()
        # A program may never need the store, so the server waits for a Python or a client.
        self._readers[self._store.socket.fileno()] = self._serve_store

    def _serve_store(self) -> None:
        self._readers.pop(self._store.socket.fileno(), None)
        self._store.serve()

    def _describe_size(self) -> str:
        """Returns "NODES x RANKS". An elastic job gives its range, and not its present nodes."""
        return f"{self._prepared.options['nnodes'] or self._prepared.nodes} x {self._size}"

    def _find_script(self) -> None:
        command = self._job.command
        # A host with a launcher runs its own script, and other hosts may need the controller's.
        has_own = os.path.exists(command[0])
        if not (self._launcher.streams and has_own):
            run_folder = os.path.dirname(self._job.logs)
            found = self._storage.thread.submit(current_script, command[0], run_folder)
            # A run folder that stalls is a shared one, and a host that shares it gets no copy.
            self._storage.wait(is_needed=not has_own)
            if found.done():
                command[0] = found.result()
        if not os.path.exists(command[0]):
            raise ValueError(f"there is no script '{command[0]}' in '{os.getcwd()}'")

    def _accept(self, launched: Launched) -> None:
        with contextlib.suppress(OSError):
            python = Python(launched, self._job)
            self._pythons.append(python)
            self._readers[python.channel.socket.fileno()] = functools.partial(self._hear, python)
            self._controller.send(messages.Hooked())
            self._serve_store()

    def _hear(self, python: Python) -> None:
        """Reads a connected process's messages, and forwards or handles each."""
        try:
            received = python.channel.receive()
        except EOFError:
            self._pythons.remove(python)
            self._leave(python)
            raise
        for message in received:
            if isinstance(message, messages.RankReport):
                self._on_rank_report(python, message)
            elif isinstance(message, messages.NodeReport):
                self._controller.send(message)
            elif isinstance(message, messages.Staged):
                python.launched.on_staged(message.path)
            elif isinstance(message, messages.Created):
                self._storage.note_created(message)
            elif isinstance(message, messages.Appended):
                self._storage.thread.submit(spans.record, message)
            elif isinstance(message, messages.Recorded):
                self._storage.thread.submit(write_record, message)
            elif isinstance(message, messages.Accessed):
                self._storage.thread.submit(self._inputs.on_access, message)
            elif isinstance(message, messages.Raised):
                self._may_have_exits = True
                python.launched.on_raised(message)
            elif isinstance(message, messages.Setup) and self._ranks.get(python.rank) is python:
                self._checker.setups[python.rank] = message

    def _on_rank_report(self, python: Python, report: messages.RankReport) -> None:
        if isinstance(report, messages.Joined):
            self._join(python, report)
        if self._ranks.get(python.rank) is not python:  # The sender is a launcher or a helper.
            if isinstance(report, messages.Write) and report.waits:
                python.channel.send(messages.MayWrite(python.rank))
            return
        if isinstance(report, messages.Collectives):
            python.on_answer(report)
        elif isinstance(report, messages.Write) and report.paths:
            python.launched.has_written = True
        elif isinstance(report, messages.Returned):
            python.launched.has_returned = True
        self._report(python.rank, report)

    def _join(self, python: Python, joined: messages.Joined) -> None:
        """Follows the process with the strongest claim to a rank, and not its helpers."""
        if python.rank != joined.rank:
            self._leave(python)
        python.rank = joined.rank
        python.claim = joined.claim
        python.is_polled = False
        if self._ranks.setdefault(python.rank, python).claim < python.claim:
            self._ranks[python.rank] = python

    def _leave(self, python: Python) -> None:
        if self._ranks.get(python.rank) is python:
            del self._ranks[python.rank]
            self._report(python.rank, messages.Left())

    def _pass_on(self, number: int) -> None:
        """Forwards a signal only to processes with a handler, since any other process would die."""
        for launched in (each for each in self._launched if not each.has_ended):
            ranks = self._ranks_of(launched)
            pids = [each.pid for each in ranks] or [launched.process.pid]
            for pid in (each for each in pids if handles(each, number)):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, number)
                    self._controller.send(messages.Signalled(number))

    def _terminate(self, number: int) -> None:
        self._may_have_exits = self._is_terminating = True
        if number == signal.SIGKILL:
            self._surveys.submit(lambda: None).result()  # The stacks of a hang come first.
        for launched in self._launched:
            seconds = 0 if number == signal.SIGKILL else int(self._job.options["shutdown-timeout"])
            launched.terminate(number, seconds)
        for python in self._pythons:
            python.gpu_waits = 0  # A handler of the signal gets its time to begin.

    def _report_rest(self) -> None:
        pids = [each.process.pid for each in self._launched if not each.has_ended]
        if self._rest.has_changed(pids):
            self._controller.send(messages.Resting(self._rest.is_resting))

    def _report_if_idle(self) -> None:
        # Each process is looked at, so that all measurements begin together.
        idle = [each.is_idle(self._ranks_of(each)) for each in self._launched]
        if all(idle):
            self._controller.send(messages.Idle())

    def _settle(self, order: messages.Settle) -> None:
        """Discards or restores backups, and at an attempt's end deals with leftover processes."""
        storage = self._storage
        if order.is_last:
            self._readers.pop(self._store.socket.fileno(), None)
            self._store.close()
        if order.kills:
            kill_descendants(self._job.session)
        elif order.is_last:
            self._release_children()
        storage.thread.submit(storage.settle, order, is_first_node=self._job.node == 0)
        if order.is_last:
            storage.thread.submit(self._inputs.finish)  # after kept files have been put back
            storage.wait(is_needed=bool(order.restore) or not order.kills)
            self._controller.send(messages.Settled())

    def _release_children(self) -> None:
        """Lets a script's background processes go on after a success, as torchrun does."""
        for python in self._pythons:
            python.channel.send(messages.Released())
        for launched in self._launched:
            for output in launched.outputs:
                self._readers.pop(output.pipe, None)
                output.hand_over()

    def _send_stacks(self, order: messages.DumpStacks, to_keeper: bool = False) -> None:
        ranks = dict(self._ranks)
        texts = {}
        for launched in self._launched:
            if any(python.launched is launched for python in ranks.values()):
                continue
            # A Python that has yet to import torch is no rank, but may be what the ranks wait for.
            pythons = [each for each in self._pythons if each.launched is launched]
            if launched.has_ended or not pythons:
                texts[launched.rank] = (
                    "has exited" if launched.has_ended else "has not imported torch"
                )
            else:
                ranks.setdefault(launched.rank, pythons[-1])
        for python in ranks.values():
            python.ask_for_stack()
        time.sleep(_STACK_SECONDS)
        for python in ranks.values():
            python.ask_for_native_stack(order)
        deadline = time.monotonic() + _NATIVE_STACK_SECONDS
        texts |= {rank: python.read_stack(deadline) for rank, python in ranks.items()}
        if to_keeper:
            return self._controller.send(messages.Stacks([texts[n] for n in sorted(texts)]))
        for rank, text in texts.items():
            self._report(rank, messages.Stack(text))

    def _on_signals(self, numbers: bytes) -> None:
        if signal.SIGCHLD in numbers and self._launched:
            self._may_have_exits = True
            self._store.check()
        if signal.SIGTERM in numbers:
            self._sigterms.on_own_signal()
        if signal.SIGQUIT in numbers:
            self._surveys.submit(self._send_stacks, messages.DumpStacks(), to_keeper=True)


def main() -> None:
    Node(sys.argv[1]).run()
    os.killpg(0, signal.SIGKILL)  # The keeper is gone, so nobody else may end this group.
