"""A rank's conversation with the controller. A thread answers even if the script hangs."""

from __future__ import annotations

import atexit
import contextlib
import ctypes
import os
import signal
import sys
import threading
import time
from typing import Any

from teson.program import LIBRARY
from teson.torchrun.channel import Channel, Message

# A poll reaches the ranks at slightly different times, so only counts that stand still compare.
_STEADY_SECONDS = 0.02
_IN_LIBRARY = threading.Lock()


def _issued_collectives() -> dict[str, int]:
    issued = {}
    with contextlib.suppress(KeyError, AttributeError):
        world = sys.modules["torch.distributed.distributed_c10d"]._world
        for group, ranks in list(world.pg_group_ranks.items()):
            with contextlib.suppress(KeyError, AttributeError, RuntimeError):  # It does not count.
                name = f"{world.pg_names[group]}/{next(iter(ranks), 0)}"
                issued[name] = group._get_sequence_number_for_group()
    return issued


def _write_native_stack(pipe: int) -> None:
    """The library enters the script's process only now, and may not load beside its libraries."""
    text = b""
    with _IN_LIBRARY, contextlib.suppress(OSError):
        function = ctypes.CDLL(str(LIBRARY)).teson_main_thread_stack
        function.restype = ctypes.c_char_p
        text = function()
    os.write(pipe, text + b"\n")


class Link:
    def __init__(self, channel: Channel, job: Message, stacks: int) -> None:
        self._channel, self.job, self._stacks = channel, job, stacks
        self.is_forked = False
        self.accepted = threading.Event()  # the resume
        self.may_write = threading.Semaphore(0)
        self._in_torch = threading.Lock()
        self._agreement = threading.Condition()
        self._boundaries, self._is_held = 0, False
        self._save_at: set[int] = set()
        if not job["is_checked"]:
            self.accepted.set()
        os.register_at_fork(after_in_child=lambda: setattr(self, "is_forked", True))

    def send(self, kind: str, **fields: Any) -> None:
        if not self.is_forked:
            self._channel.send(kind, **fields)

    def listen(self) -> None:
        if self.is_forked:
            return
        threading.Thread(target=self._listen, name="teson", daemon=True).start()
        # A daemon thread that is inside torch when Python finalizes aborts the process.
        atexit.register(self._in_torch.acquire, timeout=1)
        self.send("attached", pid=os.getpid())

    def should_save(self) -> bool:
        """All ranks call it once between two steps, and all get the same answer."""
        with self._agreement:
            self._agreement.wait_for(lambda: not self._is_held)
            self._boundaries += 1
            return self._boundaries in self._save_at

    def _listen(self) -> None:
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        with contextlib.suppress(EOFError):
            while True:
                for message in self._channel.receive():
                    self._answer(message)
        os.killpg(0, signal.SIGKILL)  # Without its node it might overwrite a successor's files.

    def _answer(self, message: Message) -> None:
        kind = message["kind"]
        if kind == "verdict" and message["accepted"]:
            self.accepted.set()
        elif kind == "may_write":
            self.may_write.release()
        elif kind == "poll":
            with self._in_torch:
                first = _issued_collectives()
                time.sleep(_STEADY_SECONDS)
                steady = dict(first.items() & _issued_collectives().items())
            self.send("collectives", total=sum(first.values()), issued=steady)
        elif kind == "native_stack":
            threading.Thread(target=_write_native_stack, args=[self._stacks], daemon=True).start()
        elif kind == "hold":
            with self._agreement:
                self._is_held = True
                self.send("held", boundary=self._boundaries + 1)
        elif kind == "save_at":
            with self._agreement:
                self._is_held = False
                self._save_at.add(message["boundary"])
                self._agreement.notify_all()
