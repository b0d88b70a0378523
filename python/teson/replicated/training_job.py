"""Keeps the `teson launch` of a replicated actor running."""

from __future__ import annotations

import contextlib
import fcntl
import itertools
import subprocess
import threading
from collections.abc import Callable
from pathlib import Path
from typing import IO

from teson.actor import services
from teson.actor.proc_mesh import result_of
from teson.notices import Cost

from .host_agent import job_environment
from .job_client import JobClient
from .placement import Plan
from .settings import Settings

_RESTART_SECONDS = 0.5
_QUIET_SECONDS = 10  # A longer wait for an earlier job gets a warning.


class TrainingJob:
    """Starts the job again whenever it ends. A job never runs beside an earlier one: each holds the
    file `job_lock` until it has saved, which may be after its program has died."""

    def __init__(self, settings: Settings, plan: Plan, client: JobClient) -> None:
        self._settings = settings
        self._plan = plan
        self._client = client
        self._starting = threading.Lock()  # A stop either prevents a start, or sees its job.
        self._is_stopping = threading.Event()
        self._thread: threading.Thread | None = None

    def start(self, link_port: int, on_end: Callable[[str | None], bool]) -> None:
        """`on_end` gets the job's error, or None after a signal, and says whether to restart."""
        output = Path(result_of(self._plan.placement.start.call_one(link_port)))
        environment = job_environment(self._settings.run_dir, link_port, self._plan.gpus)
        environment = self._plan.variables | environment
        self._thread = threading.Thread(
            target=self._supervise, args=(environment, output, on_end), daemon=True
        )
        self._thread.start()

    def _supervise(
        self, environment: dict[str, str], output: Path, on_end: Callable[[str | None], bool]
    ) -> None:
        while True:
            try:
                error = self._run(environment, output)
            except (OSError, subprocess.SubprocessError) as problem:
                error = f"cannot start `teson launch`: {problem}"
            if self._is_stopping.is_set() or not on_end(error):
                return
            self._is_stopping.wait(_RESTART_SECONDS)

    def _run(self, environment: dict[str, str], output: Path) -> str | None:
        """Runs the job until it ends. Returns its error, or None if a signal has ended it."""
        plan = self._plan
        lock_file = Path(self._settings.run_dir, "journal/job_lock")
        with lock_file.open("ab") as lock, output.open("ab") as shown:
            if not self._take(lock):
                return None
            with self._starting:
                if self._is_stopping.is_set():
                    return None
                self._client.start(plan.options, plan.in_container, environment, shown, lock)
            return self._client.wait()

    def _take(self, lock: IO[bytes]) -> bool:
        """Waits while an earlier program's job is saving. Returns False after a stop."""
        for tries in itertools.count(1):
            with contextlib.suppress(BlockingIOError):
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                return True
            if tries * _RESTART_SECONDS == _QUIET_SECONDS:
                text = (
                    f"'{self._settings.name}' waits for an earlier job to save and end. If that "
                    f"job is stuck, kill its `teson launch --run-dir {self._settings.run_dir}`"
                )
                services.warn(Cost(text))
            if self._is_stopping.wait(_RESTART_SECONDS):
                break
        return False

    def stop(self, seconds: float | None) -> None:
        """Makes the job save and end, and waits at most so long."""
        with self._starting:
            self._is_stopping.set()
            self._client.request_stop()
        if self._thread:
            self._thread.join(seconds)
