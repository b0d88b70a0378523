"""Tells from Python's stacks whether a process that stands still is in a pass, or waits for data.

`teson launch` judges its workers by the same rule, in teson/controller/control/deadlock.cpp.
tests/support/deadlock_stacks.txt holds both to it.
"""

from __future__ import annotations

import _thread
import ctypes
import os
import signal
import socket
import sys
import threading
import traceback
from collections.abc import Iterable
from types import FrameType

# A file's path and a function's name. As a pattern: a part of the path, and a name or "" for any.
Frame = tuple[str, str]

_PASSES = (
    ("/torch/nn/modules/module.py", ""),
    ("/torch/autograd/", ""),
    ("/torch/optim/optimizer.py", ""),
    ("/transformers/trainer.py", "training_step"),  # The batch is loaded before this call.
)
# These use locks, but wait for a thread or process that may itself be reading.
_FETCHES = (
    ("/queue.py", ""),
    ("/concurrent/futures/_base.py", ""),
    ("/multiprocessing/pool.py", ""),
    ("/multiprocessing/queues.py", ""),
    ("/multiprocessing/synchronize.py", ""),
    ("/fsspec/asyn.py", ""),
    ("/threading.py", "join"),
)
# These wait for a server, as when a prefetcher reads from a bucket.
_REQUESTS = (
    ("/http/client.py", ""),
    ("/httpcore/_sync/http11.py", ""),
    ("/httpcore2/_sync/http11.py", ""),
)


def _frames_of(innermost: Iterable[FrameType]) -> set[Frame]:
    codes = (frame.f_code for each in innermost for frame, _ in traceback.walk_stack(each))
    return {(code.co_filename, code.co_name) for code in codes}


def _main_frames() -> set[Frame]:
    innermost = sys._current_frames().get(threading.main_thread().ident or 0)
    return _frames_of([innermost]) if innermost else set()  # It has none while Python exits.


def _has_any(frames: set[Frame], patterns: Iterable[Frame]) -> bool:
    return any(
        part in path and wanted in ("", function)
        for part, wanted in patterns
        for path, function in frames
    )


def is_in_pass() -> bool:
    """Whether the main thread is in a forward or backward pass, or in the update."""
    return _has_any(_main_frames(), _PASSES)


def awaits_server() -> bool:
    """Whether any thread waits for an HTTP response."""
    return _has_any(_frames_of(sys._current_frames().values()), _REQUESTS)


def awaits_data() -> bool:
    """Whether any thread waits for a server, or the main thread for another thread or process."""
    return awaits_server() or _has_any(_main_frames(), _FETCHES)


def answer_about_servers(library: ctypes.CDLL) -> None:
    """Lets a worker of `teson launch` add `awaits_server` to its stack (teson/worker/stack.h)."""
    ours, theirs = (each.detach() for each in socket.socketpair())

    def answer() -> None:
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        while os.read(ours, 1):
            os.write(ours, bytes([awaits_server()]))

    os.set_blocking(ours, True)  # whatever default timeout sockets have
    library.teson_ask_about_servers_on(theirs)
    _thread.start_new_thread(answer, ())  # A script that joins all threads must not find this one.
