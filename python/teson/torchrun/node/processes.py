"""A node's view of the processes that it has launched, and of the Pythons among their descendants.

Usually a launched process is itself the Python of a rank. But a launched process may be a shell or
a further launcher, so each Python connects by itself, and reports its rank.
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
from pathlib import Path

from teson.common.cgroups import count_oom_kills
from teson.torchrun import messages
from teson.torchrun.channel import NODE_VARIABLE, STACK_SIGNAL, Channel, pid_of_peer
from teson.torchrun.link import Claim
from teson.torchrun.messages import FailureKind, Stuck
from teson.torchrun.node.activity import Activity, Doing
from teson.torchrun.node.contract import Contract
from teson.torchrun.node.launcher import Launcher
from teson.torchrun.node.output import Output
from teson.torchrun.node.storage import Storage

# After an uncaught exception, a rank may hang in NCCL's or a data loader's cleanup.
_CLEANUP_SECONDS = 10
# A healthy process needs half a minute to release some hundred gigabytes of pinned memory.
_DEATH_SECONDS = 120
# After a failure, a process that outlives SIGTERM is idle if it does no work for this long.
_IDLE_SECONDS = 5
_IDLE_POLLS = 10  # the same time, in the controller's polls
_CRASHES = (signal.SIGSEGV, signal.SIGBUS, signal.SIGFPE, signal.SIGILL)
RANK_MARK = "rank"
_OUR_FRAME = re.compile("teson/(torchrun|common)/")


def socket_prefix(session: int) -> str:
    return f"teson-{session:016x}-"


def kill_descendants(session: int, only: str = "") -> None:
    """Kills the processes that the group's attempts have left on this host, even daemons.

    An inherited variable marks these processes. A batch job that the script has submitted has the
    variable too, but is spared since its cgroup differs. `only` selects one kind of process, such
    as RANK_MARK, by the next part of the variable's value.
    """
    mark = f"{NODE_VARIABLE}={socket_prefix(session)}{only}".encode()
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            is_ours = mark in (process / "environ").read_bytes()
            if (
                is_ours
                and (process / "cgroup").read_text() == Path("/proc/self/cgroup").read_text()
            ):
                os.kill(int(process.name), signal.SIGKILL)


def handles(pid: int, number: int) -> bool:
    """Returns whether the process has a handler for this signal."""
    with contextlib.suppress(OSError):
        (caught,) = re.findall(r"SigCgt:\s*(\w+)", Path(f"/proc/{pid}/status").read_text())
        return bool(int(caught, 16) >> (number - 1) & 1)
    return False


def _kind_of_exit(code: int) -> FailureKind:
    """`code` is negative for a signal. A shell reports its child's signal as a code above 128."""
    number = -code if code < 0 else code - 128
    if number == signal.SIGABRT:
        return FailureKind.ABORT
    if number in _CRASHES:
        return FailureKind.CRASH
    if code > 0:
        return FailureKind.EXIT_CODE
    return FailureKind.KILL if number == signal.SIGKILL else FailureKind.SIGNAL


class Python:
    """A Python process that has connected to this node: a rank, a launcher or a helper.

    The constructor raises OSError if the process has gone, or belongs to another user.
    """

    def __init__(self, launched: Launched, job: messages.Job) -> None:
        self.launched = launched
        self.rank = launched.rank
        self.claim: int = Claim.NONE
        self.is_polled = False
        self.awaits_data = False  # according to the last answer
        self.gpu_waits = 0  # consecutive polls that found the rank stuck behind a collective
        self._frames: list[str] = []
        own = {"rank": self.rank, "is_launched": not launched.has_python}
        launched.has_python = True
        self._stacks, stacks = socket.socketpair()
        self._stacks.setblocking(False)
        with launched.listener.accept()[0] as peer, stacks, tempfile.TemporaryFile("w+") as file:
            self.pid = pid_of_peer(peer)
            json.dump(vars(job) | own, file)
            file.seek(0)
            socket.send_fds(peer, [b"."], [file.fileno(), stacks.fileno()])
            self.channel = Channel(peer.detach())
        self._activity = Activity(self.pid)

    def poll(self, is_terminating: bool) -> None:
        if not self.is_polled:  # Polls would fill the socket of a stopped rank.
            self.is_polled = True
            self.channel.send(messages.Poll(is_terminating))

    def is_blocked(self) -> bool:
        """Whether the process has left the last poll unanswered, although it is idle."""
        return self.is_polled and self._activity.look() == Doing.NOTHING

    def on_answer(self, answer: messages.Collectives) -> None:
        """Clears `answer.stuck` unless the kernel confirms that the rank is stuck.

        The rank itself sees only its Python threads.
        """
        self.is_polled = False
        self.awaits_data = answer.awaits_data
        self.gpu_waits = self.gpu_waits + 1 if answer.waits_for_gpu else 0
        if answer.stuck == Stuck.NO:
            self._activity = Activity(self.pid)
        # A wait for the GPU spins, which looks like work.
        elif not answer.waits_for_gpu and not self._activity.look().confirms(answer.stuck):
            answer.stuck = Stuck.NO

    def kill(self, number: int) -> None:
        with contextlib.suppress(ProcessLookupError):
            if self.pid:  # The pid is 0 if the process is outside our PID namespace.
                os.kill(self.pid, number)

    def ask_for_stack(self) -> None:
        self._read_frames()  # This drops a late answer to the previous request.
        if handles(self.pid, STACK_SIGNAL):
            self.kill(STACK_SIGNAL)

    def ask_for_native_stack(self, order: messages.DumpStacks) -> None:
        self._frames = [line for line in self._read_frames() if line.startswith("  ")]
        if self._frames and self.claim:  # Until it imports torch, a process takes no orders.
            self._activity.restart_window()  # No window may end while the rank reads symbols.
            self.channel.send(order)

    def read_stack(self, deadline: float) -> str:
        lines = self._frames and self._frames + self._read_frames(deadline if self.claim else 0)
        self._activity.restart_window()  # That work was Tesón's, and no sign of progress.
        text = "".join(f"{at.strip()}\n" for at in lines if at and not _OUR_FRAME.search(at))
        self.launched.errors.write(text.encode(), is_shown=False)
        return text or "no stack: the process is stopped, or blocked in the kernel"

    def _read_frames(self, deadline: float = 0) -> list[str]:
        select.select([self._stacks], [], [], max(0, deadline - time.monotonic()))
        with contextlib.suppress(OSError):
            return self._stacks.recv(1 << 16).decode(errors="replace").splitlines()
        return []


class Launched:
    """One of the processes of --nproc-per-node."""

    def __init__(
        self,
        controller: Channel,
        job: messages.Job,
        local_rank: int,
        launcher: Launcher,
        storage: Storage,
    ) -> None:
        contract = Contract(job, local_rank)
        storage.thread.submit(os.makedirs, contract.folder, exist_ok=True)  # for error.json
        self.rank = contract.rank
        self.outputs = [
            Output(controller, contract, stream, launcher.streams.get(stream), storage.thread)
            for stream in (1, 2)
        ]
        output, self.errors = self.outputs
        # With one pipe for both, their lines stay in order.
        is_merged = launcher.merges_output() and output.is_direct and self.errors.is_direct
        self.has_python = False
        self.has_written = False
        self.has_returned = False  # Its script has ended without an exception.
        self.has_ended = False
        self._controller = controller
        self._kill_at = math.inf
        self._is_script = job.options["no-python"] != "1"  # and not a shell or another program
        self._is_killed = False
        self._has_raised = False
        self._signal: int | None = None  # the signal with which we are ending the process
        self._staged: set[str] = set()
        self._activities: dict[int, Activity] = {}  # by process ID, after the signal
        self._oom_kills_before = count_oom_kills()

        environment = contract.environment()
        environment[NODE_VARIABLE] = socket_prefix(job.session) + RANK_MARK + os.urandom(8).hex()
        self.listener = socket.socket(socket.AF_UNIX)
        self.listener.bind(f"\0{environment[NODE_VARIABLE]}")
        self.listener.listen()
        if job.options["resume-check"] != "off":
            folders = (str(Path(__file__).parent.with_name("site")), environment.get("PYTHONPATH"))
            environment["PYTHONPATH"] = ":".join(filter(None, folders))
        self.process = subprocess.Popen(
            contract.command(),
            env=environment,
            stdin=launcher.streams.get(0, subprocess.DEVNULL),
            stdout=output.write_end,
            stderr=subprocess.STDOUT if is_merged else self.errors.write_end,
            start_new_session=True,  # as under torchrun, and so that it may read a terminal
        )
        os.close(output.write_end)
        os.close(self.errors.write_end)

    def on_staged(self, path: str) -> None:
        self._staged.add(path)

    def on_raised(self, raised: messages.Raised) -> None:
        self.errors.write(raised.traceback.encode(), is_shown=False)
        self._has_raised = True
        self._kill_at = min(self._kill_at, time.monotonic() + _CLEANUP_SECONDS)
        if self._signal is None:
            self._controller.send(messages.Failed(self.rank, **vars(raised)))

    def terminate(self, number: int, seconds: int) -> None:
        if self.has_succeeded():  # The process ID may have been reused by now.
            return
        self._signal = number
        if self._has_raised and number != signal.SIGKILL:
            return  # Its exit handlers have their own limit, and may be finishing a save.
        self._kill_at = min(self._kill_at, time.monotonic() + seconds)
        if number != signal.SIGKILL:
            with contextlib.suppress(OSError):
                os.killpg(self.process.pid, number)
                os.killpg(self.process.pid, signal.SIGCONT)

    def is_idle(self, ranks: list[Python]) -> bool:
        """Returns whether this process has ended, or its ranks only wait for locks and timers.

        A rank that is stuck behind a collective on its GPU spins, so only its I/O counts as work.
        """
        spinning = {each.pid: each.gpu_waits >= _IDLE_POLLS for each in ranks}
        doings = {Doing.WORK for each in ranks if each.awaits_data}
        for pid, spins in (spinning or {self.process.pid: False}).items():
            activity = Activity(pid, _IDLE_SECONDS, has_worked=True)
            doings.add(self._activities.setdefault(pid, activity).look(spins))
        return self.has_ended or Doing.WORK not in doings

    def has_succeeded(self) -> bool:
        return self.process.returncode == 0 and self._signal is None

    def is_over(self, ranks: list[Python]) -> bool:
        """Returns whether the process has ended, and kills it and its ranks once that is due.

        After a signal, a shell may end while its ranks are still saving, so the ranks must have
        ended too.
        """
        if self.process.poll() is not None and (self._signal is None or not ranks):
            return True
        if time.monotonic() >= self._kill_at and not self._is_killed:
            self._is_killed = True
            self.process.kill()
            for rank in ranks:
                rank.kill(signal.SIGKILL)
        # A process that hangs in a driver cannot die, and must not hold up the restart.
        return time.monotonic() >= self._kill_at + _DEATH_SECONDS

    def report_end(self) -> None:
        """Reports the exit, and also a failure unless our own signal has caused the exit."""
        self.has_ended = True
        for output in self.outputs:
            output.flush()
        for path in self._staged:
            shutil.rmtree(path, ignore_errors=True)
        code = self.process.returncode
        is_obedient = self._signal is not None and (
            self._is_killed or code >= 0 or -code == self._signal
        )
        if code and not self._has_raised and not is_obedient:
            self._controller.send(self._describe_failure(code))
        # A handler of the signal may have saved, and then exited with any status.
        is_orderly = is_obedient and not self._is_killed and not self._has_raised
        is_clean = code == 0 or (is_orderly and (code > 0 or not self.has_written))
        self._controller.send(messages.Exited(clean=is_clean, survives=code is None))

    def _describe_failure(self, code: int) -> messages.Failed:
        names = {-each.value: each.name for each in signal.Signals}
        cause = names.get(code, f"exit code {code}")
        # A shell or a further launcher between the node and the victim exits with a code.
        may_be_killed = code == -signal.SIGKILL or code > 0
        is_oom = may_be_killed and count_oom_kills() > self._oom_kills_before
        if is_oom:
            cause += ": probably an OOM kill; the job needs more host memory than it may have"
        # A shell reports its child's signal as a code above 128.
        is_scripts_status = 0 < code < 128 and self._is_script and not is_oom
        return messages.Failed(
            rank=self.rank,
            failure_kind=FailureKind.OOM_KILL if is_oom else _kind_of_exit(code),
            cause=cause,
            is_scripts_status=is_scripts_status,
            has_script_ended=is_scripts_status or self.has_returned,
        )


class Watchdog:
    """Kills the ranks' process groups when this node ends, even if SIGKILL ends it."""

    # Each line lists the groups. Schedulers send their signals to every process of a job.
    _SCRIPT = """trap "" HUP INT QUIT TERM USR1 USR2
        while read -r line; do groups=$line; done
        for group in $groups; do kill -KILL "-$group"; done"""

    def __init__(self) -> None:
        theirs, self._pipe = os.pipe()
        self._process = subprocess.Popen(
            self._SCRIPT,
            shell=True,
            stdin=theirs,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
        os.close(theirs)

    def watch(self, launched: list[Launched]) -> None:
        """Sets the process groups to kill. The children of a successful rank are left alone."""
        groups = " ".join(str(each.process.pid) for each in launched if not each.has_succeeded())
        with contextlib.suppress(BrokenPipeError):
            os.write(self._pipe, f"{groups}\n".encode())
