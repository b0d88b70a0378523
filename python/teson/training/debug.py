"""Runs a job eagerly in this process: `teson.train(…, debug=True)` and `teson train --debug`.

controller::prepare_debugging makes a temporary run folder, and python/debug.cpp takes the steps.
"""

from __future__ import annotations

import contextlib
import ctypes
import json
import os
import pdb
import shutil
import signal
import subprocess
import sys
import time
from bdb import BdbQuit
from collections.abc import Callable, Iterator
from subprocess import DEVNULL, PIPE
from types import FrameType
from typing import Any

import torch

from teson.common.library import open_library
from teson.program import program_environment
from teson.replay import replayed_step
from teson.training.models.batches import open_batches
from teson.training.models.task import Task
from teson.training.models.user_code import keeping_generators
from teson.training.worker import callbacks

OnStep = Callable[[dict[str, Any]], object]


class JobError(RuntimeError):
    """An error that the library found, not one that the user's code raised."""


def debug_here(command: list[str], on_step: OnStep | None) -> dict[str, Any]:
    """`command` is the `teson train` that would run the job."""
    preparing = [*command, "--debug-folder"]
    with subprocess.Popen(
        preparing, env=program_environment(), stdin=DEVNULL, stdout=PIPE, stderr=PIPE, text=True
    ) as child:
        assert child.stdout and child.stderr
        said = ""
        try:
            for line in child.stderr:
                said += line
                sys.stderr.write(line)
            output = child.stdout.read()
        except BaseException:
            child.send_signal(signal.SIGINT)
            raise
    if child.returncode != 0:
        raise ValueError(f"\n{said}".rpartition("\nteson: ")[2].strip())
    with _keeping_global_state(), _script_under_its_own_name():
        return _train_in(output.splitlines()[-1], on_step)


@contextlib.contextmanager
def _keeping_global_state() -> Iterator[None]:
    threads = torch.get_num_threads()
    deterministic = torch.are_deterministic_algorithms_enabled()
    try:
        with keeping_generators(), torch.enable_grad():
            yield
    finally:
        torch.set_num_threads(threads)
        torch.use_deterministic_algorithms(deterministic)


@contextlib.contextmanager
def _script_under_its_own_name() -> Iterator[None]:
    """The model then shares the globals of the running script, which is not imported again."""
    main = sys.modules["__main__"]
    stem = os.path.splitext(os.path.basename(getattr(main, "__file__", None) or "__main__"))[0]
    name = main.__spec__.name if main.__spec__ and main.__package__ else stem
    is_new = name not in sys.modules
    sys.modules.setdefault(name, main)
    try:
        yield
    finally:
        if is_new:
            del sys.modules[name]


class _Run:
    """DebugRun of python/debug.cpp. What the user's code raises is raised again, unchanged."""

    def __init__(self, on_device: bool) -> None:
        self._library, refusal = open_library(with_libtorch=on_device)
        if refusal:
            raise refusal
        self._library.teson_debug_new.restype = ctypes.c_void_p
        self._handle = ctypes.c_void_p(self._library.teson_debug_new())
        self._raised: BaseException | None = None
        self.module = callbacks(self._library, None, self._catching)  # type: ignore[no-untyped-call]

    def call(self, name: str, *arguments: Any) -> dict[str, Any]:
        function = getattr(self._library, f"teson_debug_{name}")
        function.restype = ctypes.c_char_p
        self._hook, sys.unraisablehook = sys.unraisablehook, self._take_interrupt
        try:
            answer: dict[str, Any] = json.loads(function(self._handle, *arguments))
        finally:
            sys.unraisablehook = self._hook
        if self._raised is not None:
            raise self._raised
        if "error" in answer:
            raise JobError(answer["error"])
        return answer

    def _catching(self, function: Callable[..., str | None]) -> Callable[..., bool]:
        def call(*arguments: Any) -> bool:
            try:
                answer = None if self._raised else function(*arguments)
                if answer is not None:
                    self._library.teson_answer(answer.encode())
            except BaseException as error:
                self._raised = error
            return self._raised is None

        return call

    def _take_interrupt(self, unraisable: Any) -> None:
        """A Ctrl-C during C++ code is raised as the next callback begins, before its `try`."""
        if "ctypes callback" in (unraisable.err_msg or ""):
            self._raised = unraisable.exc_value
        else:
            self._hook(unraisable)


def _train_in(folder: str, on_step: OnStep | None) -> dict[str, Any]:
    try:
        settings = _Run(on_device=False).call("load", os.fsencode(folder))
        run = _Run(on_device=settings["train.device"] == "cuda")
        run.call("load", os.fsencode(folder))
        print("teson: debugging in this process; nothing is saved", file=sys.stderr)
        return _train(run, settings, on_step)
    finally:
        shutil.rmtree(folder, ignore_errors=True)


def _stop_in_forward(frame: FrameType, event: str, _: object) -> None:
    if event != "call" or frame.f_code.co_name != "forward":
        return
    module = frame.f_locals.get("self")
    if isinstance(module, torch.nn.Module) and not isinstance(module, Task):
        sys.setprofile(None)
        pdb.Pdb().set_trace(frame)


def _train(run: _Run, settings: dict[str, Any], on_step: OnStep | None) -> dict[str, Any]:
    began = time.monotonic()
    batches = open_batches(settings) if settings["data.dataset"] else None
    size = ctypes.c_int64(batches and batches.size or 0)
    del batches
    plan = run.call("build", ctypes.byref(run.module), size)
    losses = []
    skipped = skipped_in_a_row = 0
    replayed = replayed_step(settings)
    if replayed:
        plan["steps"] = replayed
        sys.breakpointhook = lambda *_, **__: None  # The model's own are for that step too.
    for step in range(plan["step"] + 1, plan["steps"] + 1):
        if step == replayed:
            sys.breakpointhook = sys.__breakpointhook__
            sys.setprofile(_stop_in_forward)
        line = run.call("step")
        losses.append(line["loss"])
        loss = "not finite" if line["loss"] is None else f"{line['loss']:.4f}"
        print(f"step {line['step']}/{plan['steps']}  loss {loss}", file=sys.stderr)
        if on_step:
            on_step(line)
        skipped += line["skipped"]
        skipped_in_a_row = skipped_in_a_row + 1 if line["skipped"] else 0
        if skipped_in_a_row >= settings["train.nan_limit"]:
            raise JobError(f"the loss or gradient was not finite {skipped_in_a_row} times in a row")
    return {
        "status": "completed",
        "steps": max(plan["step"], plan["steps"]),
        "steps_skipped": skipped,
        "loss_first": losses[0] if losses else None,
        "loss_last": losses[-1] if losses else None,
        **run.call("finish"),
        "seconds": time.monotonic() - began,
    }


def main() -> None:
    folder = sys.argv.pop()
    is_replay = replayed_step({"run_dir": folder}) is not None
    try:
        summary = _train_in(folder, None)
    except BdbQuit:
        if is_replay:
            return
        raise
    except JobError as error:
        sys.exit("teson: " + "".join(c if c.isprintable() else " " for c in str(error)))
    if summary["val_loss"] is not None:
        print(f"validation loss {summary['val_loss']:.4f}")
    print(f"weights sha256  {summary['weights_sha256']}")


if __name__ == "__main__":
    main()
