"""Connects a worker of `teson launch` to the controller, without importing torch."""

from __future__ import annotations

import atexit
import contextlib
import ctypes
import gc
import io
import json
import os
import re
import shlex
import subprocess
import threading
import time
import traceback
from collections.abc import Callable
from types import FrameType, TracebackType
from typing import Any, NoReturn

from teson.common.imports import collect_garbage_rarely
from teson.common.library import observe_nondeterminism, serve_stacks
from teson.common.problems import abridged, line_of, words_of
from teson.launch import Refusal, Unsupported
from teson.launch.calls import may_be_transient
from teson.notices import Notice, print_notice
from teson.program import LIBRARY
from teson.replay import replayed_step
from teson.torchrun.deadlock import answer_about_servers

from . import native
from .call_site import is_internal
from .output import Output

# `teson launch --check` ends the first of several epochs after this many iterations.
CHECKED_EPOCH_STEPS = 3 if os.environ.get("TESON_CHECK") else None
# A faulty host does not cause these errors.
_PROGRAM_ERRORS = (AssertionError, AttributeError, LookupError, NameError, StopIteration, TypeError)
_DEVICE_FAULT = re.compile(r"\b(CUDA|HIP|NCCL|cuDNN|cuFFT) error")


class Process:
    """A worker's connection to the controller, its settings, and its place in the run."""

    is_debugged = False  # Under --debug, it has no controller.

    def __init__(self) -> None:
        observe_nondeterminism()
        self.library = ctypes.CDLL(str(LIBRARY))
        serve_stacks(self.library)
        answer_about_servers(self.library)
        native.declare(self.library)
        self.settings: dict[str, Any] = {}
        self.shard = 0
        self.replayed_step: int | None = None
        self.is_first_try = False  # whether no worker has got further in this session
        self.is_first_worker = False
        self.is_following = False  # whether this worker repeats steps that the leader has taken
        self.memory_advice = ""
        self.may_not_fit = False  # whether no step has yet run beside the optimizer's state
        self.output = Output(self.library)
        self.is_restarting = False  # whether the script runs again, on its way to the saved step
        self.started = time.time()
        # Each of these listeners is told whether this worker leads.
        self.leader_listeners: list[Callable[[bool], None]] = []
        # After each round, these listeners get the number of rounds and whether this worker leads.
        self.round_listeners: list[Callable[[int, bool], None]] = []
        # These listeners are called once all workers have ended the script.
        self.end_listeners: set[Callable[[], None]] = set()
        self.pid = os.getpid()
        self.end_startup = collect_garbage_rarely()

    def attach(self) -> None:
        """Waits for the run's settings and this worker's place in it."""
        replica = ctypes.c_int()
        shard = ctypes.c_int()
        others_train = ctypes.c_bool()
        self.settings = json.loads(self.library.teson_script_attach(replica, shard, others_train))
        self.shard = shard.value
        self.started = time.time()
        self.replayed_step = replayed_step(self.settings)
        self.may_not_fit = self.is_first_try = not others_train.value
        self.is_first_worker = self.is_first_try and replica.value == self.shard == 0
        self.output.move_on(0, 0, leads=self.is_first_worker)

    @property
    def split_degree(self) -> int:
        """The number of workers that compute each microbatch together."""
        context = self.settings["cluster.context_parallel"]
        return int(context * self.settings["cluster.tensor_parallel"])

    @property
    def shards(self) -> int:
        """The number of workers in a replica, over which it is sharded."""
        return int(self.settings["cluster.shards"] * self.split_degree)

    @property
    def count(self) -> int:
        """The number of workers when no replica is missing."""
        return int(self.settings["cluster.replicas"] * self.shards)

    @property
    def has_peers(self) -> bool:
        return self.count > 1

    @property
    def serves_calls(self) -> bool:
        """Whether this is a worker of a replicated actor."""
        return "serves_calls=true" in self.settings["script.options"]

    def warn(self, notice: Notice, label: str = "teson") -> None:
        """Shows a warning that no other worker has."""
        with self.output.aside():
            print_notice(notice, label)

    def fail(self, error: BaseException) -> NoReturn:
        """Reports `error` and ends the process. The run ends too, unless a restart might help."""
        error = refusal_behind(error) or _first_device_fault(error)
        if isinstance(error, Unsupported):
            message = (
                f"{error}. If the script works under torchrun, `teson torchrun --nproc-per-node "
                f"{self.count} {shlex.join(self.settings['script.command'])}` runs it as it is, "
                "but repeats the steps since its last checkpoint after a failure"
            )
        elif isinstance(error, Refusal):
            message = str(error)
        elif isinstance(error, SystemExit):
            message = f"the script has exited with {error.code!r}"
        else:
            lines = traceback.format_exception(type(error), error, from_script_on(error))
            self.output.print_traceback("".join(lines))
            message = words_of(error)
        if self.is_restarting and not isinstance(error, Refusal):
            message += (
                " (a restart runs the script again from its first line, which then finds the "
                "files that this run has written so far)"
            )

        # A mistake would recur in every replacement, so it ends the run.
        may_pass = isinstance(error, OSError) and not isinstance(error, FileNotFoundError)
        is_mistake = isinstance(error, Refusal) or (self.is_first_try and not may_pass)
        is_mistake |= self.is_following and isinstance(error, _PROGRAM_ERRORS)
        if type(error).__name__ == "OutOfMemoryError" and self.memory_advice:
            summary = abridged(str(error).partition(". GPU ")[0])  # The allocator's figures follow.
            message = f"OutOfMemoryError: {summary}{line_of(error)}. {self.memory_advice}"
            is_mistake |= self.may_not_fit
        elif CHECKED_EPOCH_STEPS and isinstance(error, subprocess.CalledProcessError):
            message += ". In a check, a program may not change files; skip it if TESON_CHECK is set"
            is_mistake = True
        elif is_deterministic() and "determinis" in message.lower() and "--" not in message:
            # FlashAttention 3, for example, refuses some shapes in deterministic mode.
            message += " (`teson launch --no-deterministic` allows any kernel)"
        if _may_be_bug(error) and not self.serves_calls:
            self.library.teson_script_raised(words_of(error).encode(errors="replace"))
        self.library.teson_script_fail(message.encode(errors="replace"), is_mistake)
        raise AssertionError  # That call never returns.

    def callback(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """Wraps a function for native code to call.

        An exception cannot cross native frames, so any exception ends the process."""

        def call(*arguments: Any) -> Any:
            try:
                return function(*arguments)
            except BaseException as error:
                with self.output.item(is_audit=False):
                    self.fail(error)

        return call


def _first_device_fault(error: BaseException) -> BaseException:
    """After a device-side assert every call of the GPU fails, also those that clean up."""
    while (earlier := error.__context__) and _DEVICE_FAULT.search(str(error)):
        if not _DEVICE_FAULT.search(str(earlier)):
            break
        error = earlier
    return error


def worker() -> Process:
    """Returns this process, for code that never runs under plain `python`."""
    assert current is not None
    return current


def refusal_behind(error: BaseException | None) -> Refusal | None:
    """Returns the Refusal that a script has turned into `error`, as into an exit with a status."""
    if error is None or isinstance(error, Refusal):
        return error
    return refusal_behind(error.__context__)


def is_deterministic() -> bool:
    """Whether kernels are deterministic where they can be, which --no-deterministic turns off."""
    if not current:
        return True
    options = current.settings.get("script.options") or ()
    return "deterministic=false" not in options


def is_main_thread() -> bool:
    """Whether the caller is the worker's main thread, and not another thread or a forked child."""
    is_worker = current is not None and os.getpid() == current.pid
    return is_worker and threading.current_thread() is threading.main_thread()


def run_exit_handlers() -> None:
    """Runs the `atexit` handlers and flushes open files, as the interpreter would at its exit."""
    atexit._run_exitfuncs()
    for each in gc.get_objects():
        if issubclass(type(each), (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom)):
            # The file may be closed, or a broken pipe.
            with contextlib.suppress(OSError, ValueError):
                each.flush()


def from_script_on(error: BaseException) -> TracebackType | None:
    """Returns the traceback that starts in the script, as it would under plain `python`."""
    trace = error.__traceback__
    while trace and trace.tb_next and _is_ours(trace.tb_frame):
        trace = trace.tb_next
    return trace


def _may_be_bug(error: BaseException) -> bool:
    """Whether the script would raise this again on any host. torch raises a plain RuntimeError for
    some faults of a GPU's libraries."""
    if not isinstance(error, Exception) or isinstance(error, Refusal):
        return False
    is_of_device = type(error).__name__ == "AcceleratorError" or _DEVICE_FAULT.search(str(error))
    return isinstance(error, FileNotFoundError) or not (is_of_device or may_be_transient(error))


def _is_ours(frame: FrameType) -> bool:
    return is_internal(frame) or frame.f_globals.get("__name__") == "runpy"


current: Process | None = None
