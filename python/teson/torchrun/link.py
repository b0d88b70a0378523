"""A rank's connection to the controller, through its node.

A background thread answers the controller's orders, even while the script hangs.
"""

from __future__ import annotations

import atexit
import contextlib
import ctypes
import enum
import faulthandler
import functools
import json
import os
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

from teson.common.dependency import losses, optional_groups
from teson.common.file_events import muted
from teson.program import LIBRARY
from teson.torchrun import collectives, messages, patches
from teson.torchrun.channel import STACK_SIGNAL, Channel, pid_of_peer
from teson.torchrun.messages import Stuck, Topic, Verdict

# A poll reaches the ranks at slightly different times, so only steady counts are compared.
_STEADY_SECONDS = 0.02
_SETUP_SECONDS = 10
_IN_LIBRARY = threading.Lock()
_Result = TypeVar("_Result")


class Claim(enum.IntEnum):
    """The evidence that a process is a rank, and not its launcher or one of its helpers."""

    NONE = 0
    IMPORTS_TORCH = 1
    HAS_PROCESS_GROUP = 2
    TRAINS = 3


class Link:
    """Sends this process's reports, and holds the job's description and the resume check's result.

    The constructor raises OSError if the node cannot be reached. A forked child, such as a data
    loader's worker, sends nothing unless it joins as a rank itself.
    """

    def __init__(self, node: str) -> None:
        self.find_stuck: Callable[[int], Stuck] = lambda _: Stuck.NO
        self.awaits_data: Callable[[], bool] = lambda: False
        self.on_boundary: Callable[[], object] = lambda: None
        self.on_save: Callable[[int], None] = lambda _: None
        self.on_due_save: Callable[[], None] = lambda: None
        self.gpu_queue = collectives.GpuQueue(functools.partial(self.warn, Topic.NOT_CHECKED))
        self._node = node
        self._failed_hooks: set[str] = set()
        self._connect()
        os.register_at_fork(after_in_child=self._on_fork)

    def _connect(self) -> None:
        with socket.socket(socket.AF_UNIX) as connection:
            connection.connect(f"\0{self._node}")
            pid_of_peer(connection)
            descriptors = socket.recv_fds(connection, 1, 2)[1]
            if not descriptors:
                raise ConnectionError
            self._channel = Channel(connection.detach())
        job_file, self._stacks = descriptors
        os.set_inheritable(self._stacks, False)
        faulthandler.register(STACK_SIGNAL, self._stacks, all_threads=False)
        with open(job_file) as file:
            self.job = messages.Job(**json.load(file))
        self.rank: int = self.job.rank
        self.world_size: int = self.job.world_size
        self.is_detached = False  # This process is a fork, or has outlived the job.
        self.may_write = threading.Semaphore(0)
        self._claim = Claim.NONE
        self._in_torch = threading.Lock()
        self._agreement = threading.Condition()
        self._setup_due = 0.0
        self.offer: messages.CanSave | None = None  # while this rank saves on request
        self._boundaries = 0
        self._is_held = False
        self._save_at: set[int] = set()
        self._snapshot_at: dict[int, messages.SnapshotOrder] = {}
        self.due_snapshot: messages.SnapshotOrder | None = None  # ordered, but not yet taken

    @property
    def verdict(self) -> Verdict:
        """The result of the resume check: PENDING from a restart until the check is done."""
        return self.job.past["verdict"]

    def send(self, message: messages.Message) -> None:
        if not self.is_detached:
            self._channel.send(message)

    def warn(self, topic: Topic, text: str) -> None:
        """Shows a warning on the console. The controller drops repeated texts."""
        self.send(messages.Notice(topic, text))

    def stop_job(self, text: str) -> None:
        """Ends the run with this cause and remedy. The calling thread waits here to be killed."""
        self.send(messages.MustStop(text))
        threading.Event().wait()

    def guarded(self, function: Callable[..., _Result], *arguments: Any) -> _Result | None:
        """Calls a hook, and turns its exception into a warning and a result of None.

        A hook that does not fit the version of a library must not end the training.
        """
        try:
            return function(*arguments)
        except Exception as error:
            if function.__name__ not in self._failed_hooks:
                self.warn(
                    Topic.NOT_CHECKED, f"not checked in full: {function.__name__} raised {error!r}"
                )
            self._failed_hooks.add(function.__name__)
            return None

    def join(self, claim: Claim) -> None:
        """Tells the node that this process may be a rank.

        A launcher and its children may all claim one rank. The node follows the strongest claim.
        """
        if self.is_detached:
            self._connect()
        if claim <= self._claim:
            return
        if not self._claim:
            threading.Thread(target=self._listen, name="teson", daemon=True).start()
            # A daemon thread that is inside torch when Python finalizes aborts the process.
            atexit.register(self._in_torch.acquire, timeout=1)
            atexit.register(self._on_exit)
        self._claim = claim
        if claim > Claim.IMPORTS_TORCH:
            self._follow_inner_launcher()
        self.send(
            messages.Joined(
                rank=self.rank,
                world_size=self.world_size,
                claim=claim,
                is_tentative=claim == Claim.IMPORTS_TORCH,
                trains=claim == Claim.TRAINS,
                has_own_timeout=collectives.has_own_timeout(),
            )
        )
        self._setup_due = 0
        self.send_setup()
        if claim > Claim.IMPORTS_TORCH:
            self.guarded(self._warn_of_blind_spots)

    def send_setup(self) -> None:
        """Sends the setup that a test of this host needs. Frequent calls are ignored."""
        if time.monotonic() >= self._setup_due:
            self._setup_due = time.monotonic() + _SETUP_SECONDS
            if setup := self.guarded(collectives.describe_setup):
                self.send(setup)

    def should_save(self, step: int | None = None) -> bool:
        """Returns whether a save is due. All ranks call this once between two steps.

        The controller first holds all ranks here and learns how far each has come. The controller
        then names a step boundary that no rank has passed, so all ranks save the same step.
        Each call is the next boundary, unless `step` numbers it. A script may skip a call.
        """
        self.on_boundary()
        with self._agreement:
            self._agreement.wait_for(lambda: not self._is_held)
            self._boundaries = self._boundaries + 1 if step is None else max(self._boundaries, step)
            self.due_snapshot = self._snapshot_at.pop(self._boundaries, self.due_snapshot)
            due = {each for each in self._save_at if each <= self._boundaries}
            self._save_at -= due
        if due:
            self.guarded(self.on_due_save)
        return bool(due)

    def wait_for_verdict(self, seconds: float) -> None:
        with self._agreement:
            self._agreement.wait_for(lambda: self.verdict != Verdict.PENDING, seconds)

    def _warn_of_blind_spots(self) -> None:
        for text in (*losses(optional_groups(patches)), *collectives.blind_spots()):
            self.warn(Topic.NOT_CHECKED, text)

    def _on_exit(self) -> None:
        if not hasattr(sys, "last_value"):  # Python sets last_value after an uncaught exception.
            self.send(messages.Returned())

    def _on_fork(self) -> None:
        self.is_detached = True
        with contextlib.suppress(OSError):
            self._channel.socket.close()  # Otherwise the node would miss the parent's end.

    def _follow_inner_launcher(self) -> None:
        """Takes the rank and world size from a launcher inside ours, such as `mp.spawn`."""
        import torch.distributed as dist

        if dist.is_available() and dist.is_initialized():
            rank = dist.get_rank()
            world_size = dist.get_world_size()
        else:
            rank = int(os.environ.get("RANK", 0))
            world_size = int(os.environ.get("WORLD_SIZE", 0))
        if world_size > self.job.world_size and not self.job.options["replicas"]:
            self.rank = rank
            self.world_size = world_size

    @muted()  # A finalizer that removes a file here would wait for this very thread.
    def _listen(self) -> None:
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        with contextlib.suppress(EOFError):
            while True:
                for message in self._channel.receive():
                    if isinstance(message, messages.Released):
                        self.is_detached = True
                        return self.may_write.release()
                    self._answer(message)
        # The node is gone. A rank that lived on could overwrite the files of the next attempt.
        if self._claim > Claim.IMPORTS_TORCH or self.job.is_launched:
            os.killpg(0, signal.SIGKILL)

    def _poll(self, is_terminating: bool) -> messages.Collectives:
        """Returns this rank's counts of collectives, by which the controller finds a late rank."""
        first = collectives.issued_collectives()
        time.sleep(_STEADY_SECONDS)
        steady = dict(first.items() & collectives.issued_collectives().items())
        total = sum(first.values())
        stuck = self.find_stuck(total)
        self.gpu_queue.update(is_stuck=stuck != Stuck.NO)
        # The CPU runs ahead of the GPU, and may wait for the GPU anywhere in the script.
        if waits_for_gpu := self.gpu_queue.has_work():
            stuck = Stuck.IN_PASS
        issued = steady | self.gpu_queue.started()
        awaits_data = is_terminating and self.awaits_data()  # This walks every thread's stack.
        return messages.Collectives(total, issued, stuck, waits_for_gpu, awaits_data)

    @muted()
    def _write_native_stack(self, has_records: bool) -> None:
        """Sends the main thread's native stack to the node, and saves flight records if asked.

        Tesón's library is loaded only now, since it might conflict with the script's libraries.
        """
        frames = b""
        with _IN_LIBRARY, contextlib.suppress(OSError):
            function = ctypes.CDLL(str(LIBRARY)).teson_main_thread_stack
            function.restype = ctypes.c_char_p
            frames = function()
        text = None
        if has_records:
            rank = self.job.replica * self.world_size + self.rank
            text = self.guarded(collectives.save_flight_records, Path(self.job.logs), rank)
        os.write(self._stacks, (text or "").encode() + frames + b"\n")

    def _answer(self, message: messages.Message) -> None:
        if isinstance(message, messages.GiveVerdict):
            with self._agreement:
                self.job.take_verdict(message)
                self._agreement.notify_all()
        elif isinstance(message, messages.MayWrite):
            self.may_write.release()
        elif isinstance(message, messages.Saving):
            self.guarded(self.on_save, message.step)
        elif isinstance(message, messages.Poll):
            with self._in_torch:
                answer = self.guarded(self._poll, message.is_terminating)
            self.send(answer or messages.Collectives())
        elif isinstance(message, messages.DumpStacks):
            threading.Thread(
                target=self._write_native_stack, args=[message.records], daemon=True
            ).start()
        elif isinstance(message, messages.Hold):
            with self._agreement:
                self._is_held = True
                self.send(messages.Held(boundary=self._boundaries + 1))
        elif isinstance(message, messages.SaveAt):
            with self._agreement:
                self._is_held = False
                if message.saves:
                    self._save_at.add(message.boundary)
                if message.snapshot:
                    self._snapshot_at[message.boundary] = json.loads(message.snapshot)
                self._agreement.notify_all()
