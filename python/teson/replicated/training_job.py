"""Runs the `teson launch` of a replicated actor, and starts it again if it ends."""

from __future__ import annotations

import contextlib
import fcntl
import itertools
import json
import signal
import subprocess
import sys
import threading
from pathlib import Path
from typing import IO, Any, Callable

from teson.actor import services
from teson.actor.proc_mesh import result_of
from teson.program import PROGRAM, program_environment, stop_with_parent

from .host_agent import job_environment
from .placement import Plan
from .settings import Settings

_INTERRUPTED = 130  # cluster::ExitStatus
_RESTART_SECONDS = 0.5
_QUIET_SECONDS = 10  # A longer wait for an earlier job gets a warning.


class TrainingJob:
    """The job gets SIGTERM when the program dies, and then saves."""

    def __init__(self, settings: Settings, plan: Plan) -> None:
        self._settings = settings
        self._plan = plan
        self._folder = Path(settings.run_dir, "journal")
        self._process: subprocess.Popen[bytes] | None = None
        self._starting = threading.Lock()
        self._is_stopping = threading.Event()
        self._thread: threading.Thread | None = None

    def start(self, link_port: int, on_end: Callable[[str | None], bool]) -> None:
        """`on_end` gets the job's error, or None after a signal, and says whether to restart."""
        output = Path(result_of(self._plan.placement.start.call_one(link_port)))
        environment = job_environment(self._settings.run_dir, link_port, self._plan.gpus)
        self._thread = threading.Thread(
            target=self._supervise, args=(environment, output, on_end), daemon=True
        )
        self._thread.start()

    def _command(self) -> list[str]:
        settings = self._settings
        # The workers load the program's pickles, so they need its Python, or else the image's.
        python = [] if self._plan.in_container else [f"--set=model.python={sys.executable}"]
        return [
            *(str(PROGRAM), "launch", "--serve-calls", "--run-dir", settings.run_dir),
            *("--replicas", str(settings.replicas), "--shards", str(settings.shards)),
            *(*python, *self._plan.options, *settings.options),
            *("--module", "teson.replicated.worker"),
        ]

    def _supervise(
        self, environment: dict[str, str], output: Path, on_end: Callable[[str | None], bool]
    ) -> None:
        while True:
            try:
                error = self._run(environment, output)
            except OSError as problem:
                error = f"cannot start `teson launch`: {problem}"
            if self._is_stopping.is_set() or not on_end(error):
                return
            self._is_stopping.wait(_RESTART_SECONDS)

    def _run(self, environment: dict[str, str], output: Path) -> str | None:
        """Runs the job until it ends. Returns its error, or None if a signal has ended it."""
        error_file = self._folder / "job_error"
        environment = program_environment(environment, str(error_file))
        environment["TESON_PYTHON"] = sys.executable
        with (self._folder / "job_lock").open("ab") as lock, output.open("ab") as shown:
            if not self._take(lock):  # The job inherits this lock.
                return None
            error_file.write_bytes(b"")
            earlier_summary = self._summary()
            with self._starting:
                if self._is_stopping.is_set():
                    return None
                self._process = subprocess.Popen(
                    self._command(),
                    env=environment,
                    stdin=subprocess.DEVNULL,
                    stdout=shown,
                    stderr=shown,
                    pass_fds=[lock.fileno()],
                    start_new_session=True,
                    preexec_fn=stop_with_parent,
                )
            status = self._process.wait()
        if status < 0 or status == _INTERRUPTED:
            return None
        # A job that has not begun leaves the summary of the job before.
        summary = self._summary()
        reason = summary.get("reason") if summary != earlier_summary else None
        error = error_file.read_text(errors="replace").strip()
        return error or reason or f"`teson launch` has ended with status {status}"

    def _take(self, lock: IO[bytes]) -> bool:
        """Waits while an earlier program's job is saving. Returns False after a stop."""
        for tries in itertools.count(1):
            with contextlib.suppress(BlockingIOError):
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                return True
            if tries * _RESTART_SECONDS == _QUIET_SECONDS:
                services.warn(
                    f"'{self._settings.name}' waits for an earlier job to save and end. If that "
                    f"job is stuck, kill its `teson launch --run-dir {self._settings.run_dir}`"
                )
            if self._is_stopping.wait(_RESTART_SECONDS):
                break
        return False

    def _summary(self) -> dict[str, Any]:
        with contextlib.suppress(OSError, ValueError):
            path = Path(self._settings.run_dir, "summary.json")
            return {**json.loads(path.read_bytes()), "written": path.stat().st_mtime_ns}
        return {}

    def request_checkpoint(self) -> None:
        """Call this only while a worker is connected: a job that is starting would die of it."""
        if self._process:
            self._process.send_signal(signal.SIGUSR1)

    def stop(self, seconds: float | None) -> None:
        """Makes the job save and end, and waits at most so long."""
        with self._starting:
            self._is_stopping.set()
            if self._process:
                self._process.terminate()
        if self._thread:
            self._thread.join(seconds)
