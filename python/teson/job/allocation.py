"""Hosts that a job has requested, and that outlive the program."""

from __future__ import annotations

import contextlib
import sys
import time
from collections.abc import Callable
from typing import Any

from teson.actor import HostMesh, native, process, services, this_proc
from teson.actor.actor_mesh import controller
from teson.actor.proc_mesh import result_of
from teson.actor.shape import Region
from teson.notices import Cost
from teson.program import output_of

from . import variables
from .daemons import Processes, Ssh
from .folder import Folder
from .launcher import Launcher
from .slurm import Slurm
from .spec import Spec, tool_command

_LAUNCHERS: dict[str, Callable[[Folder], Launcher]] = {
    "ProcessJob": Processes,
    "SlurmJob": Slurm,
    "SSHJob": Ssh,
}
# How long an agent that has started may take to join. NFS hides a new file for up to a minute.
JOIN_SECONDS_MAX = 120.0
# How long after the first agent the others may start.
START_SECONDS_MAX = 600.0
# squeue's manual asks programs to call it as seldom as they can.
_CHECK_SECONDS_MIN, _CHECK_SECONDS_MAX = 1.0, 30.0


class InUseError(RuntimeError):
    """Another program is attached."""


class Allocation:
    """A program has one such object for each folder. The caller locks."""

    def __init__(self, folder: Folder) -> None:
        self.folder = folder
        self.spec = folder.spec
        if self.spec.kind not in _LAUNCHERS:
            raise ValueError(
                f"'{folder.path}' holds a {self.spec.kind!r}; expected one of {list(_LAUNCHERS)}"
            )
        self._launcher = _LAUNCHERS[self.spec.kind](folder)
        self._wait: _Wait | None = None  # while it is attached

    def __str__(self) -> str:
        return self._launcher.describe()

    @property
    def kill_command(self) -> str:
        return self.folder.kill_command

    @property
    def is_attached(self) -> bool:
        return self._wait is not None

    def start(self, client_script: str | None) -> None:
        try:
            self._launcher.start(client_script)
        except BaseException:
            # Some agents may run, and SLURM may have accepted a job although sbatch has failed.
            with contextlib.suppress(RuntimeError):
                self._launcher.end()
            self.folder.mark_released()
            raise
        if client_script:
            logs = self.folder.handle["logs"]
            life = f"It ends with its program, whose output goes to '{logs}'"
        else:
            life = (
                f"It outlives this program, and ends after {self.spec.idle_timeout} s without one"
            )
        services.tell(
            f"requested {self} for {self.spec.meshes}. {life}.\n"
            f"  To list such jobs: {tool_command()}\n  To cancel it: {self.kill_command}"
        )

    def is_running(self) -> bool:
        """A job in the scheduler's queue counts as running."""
        if self.folder.runs_this_program:
            return True
        if self.folder.is_released:
            return False
        is_connected = self._wait is not None and process.is_running()
        if is_connected and native.control("present_ranks", pool=str(self.folder.path)):
            return True
        try:
            return self._launcher.count_hosts() > 0
        except RuntimeError as error:
            raise RuntimeError(
                f"cannot tell whether {self} still runs: {error}. Try again, or give it up with "
                f"`{self.kill_command}`"
            ) from None

    def attach(self, settings: dict[str, Any]) -> None:
        """Calls the agents. `settings` are options of `teson run`, and a `start_timeout`."""
        if self._wait:
            return
        this_proc()  # This starts the runtime.
        wanted = {**variables.without_secrets(), **self.spec.options.get("env", {})}
        is_local = self._launcher.is_local
        request = {
            **settings,
            "folder": str(self.folder.path),
            "nodes": self.spec.host_count,
            "spares": self.spec.spares,
            "names": self._launcher.other_hosts(),
            "is_local": is_local,
            "scheduler": self._launcher.scheduler,
            "variables": variables.changes(self.folder.inherited_digests, wanted, not is_local),
            "python": sys.executable,
        }
        if gpus := self.spec.options.get("gpus_per_node"):
            request["gpus_per_node"] = gpus
        try:
            result_of(controller().attach.call_one(request))
        except RuntimeError as error:
            if "is in use by" in str(error):
                raise InUseError(str(error)) from None
            raise
        self._wait = _Wait(self._launcher, settings.get("start_timeout"))

    def hosts(self) -> HostMesh | None:
        """Returns None until all have joined. After an error, the program is no longer attached."""
        if not self._wait:
            raise RuntimeError(f"{self} was killed while its hosts were awaited")
        try:
            return self.all_hosts() if self._wait.is_over() else None
        except _NotStarted:
            self.release()
            raise
        except RuntimeError as error:
            self._detach()
            problem, newline, logs = str(error).partition("\n")
            if self.folder.is_released:
                raise RuntimeError(f"{self}: {error}") from None
            remedy = f"To start over, call job.kill() or run `{self.kill_command}`"
            raise RuntimeError(f"{self}: {problem}. {remedy}{newline}{logs}") from None

    def release(self) -> None:
        """Stops this program's procs first, so that their end is no failure."""
        try:
            self._detach()
        finally:
            # A batch job ends with its program, and with that program's status.
            if not self.folder.runs_this_program and not self.folder.is_released:
                self._launcher.end()
                self.folder.mark_released()

    def all_hosts(self) -> HostMesh:
        region = Region.whole({"hosts": self.spec.host_count})
        return HostMesh(region, None, _pool=str(self.folder.path))

    def _detach(self) -> None:
        was_attached, self._wait = self._wait is not None, None
        if was_attached and process.is_running():
            result_of(controller().stop_hosts.call_one(self.all_hosts(), False))
            native.control("detach_allocation", folder=str(self.folder.path))


class _NotStarted(RuntimeError):
    """The job has waited in the queue for longer than its timeout."""


class _Wait:
    """Follows the agents as they join, and raises RuntimeError once they cannot."""

    def __init__(self, launcher: Launcher, start_timeout: float | None) -> None:
        self._launcher = launcher
        self._folder: Folder = launcher.folder
        self._spec: Spec = launcher.spec
        self._start_timeout = start_timeout
        self._version = output_of("--version").strip()
        self._began = self._checked = time.monotonic()
        self._short_since: float | None = None  # since when too few agents are present
        self._is_over = False

    def is_over(self) -> bool:
        if self._is_over:
            return True
        now = time.monotonic()
        waited = now - self._began
        is_late = self._start_timeout is not None and waited > self._start_timeout
        interval = min(max(waited / 4, _CHECK_SECONDS_MIN), _CHECK_SECONDS_MAX)
        if native.control("hosts_joined", pool=str(self._folder.path)):
            self._check_versions()
            self._is_over = True
        elif is_late and not self._folder.agent_versions():
            raise _NotStarted(
                f"{self._launcher.describe()} has not started within {self._start_timeout} s, and "
                "was cancelled; raise job_start_timeout, or ask for fewer hosts"
            )
        elif now > self._checked + interval:
            self._checked = now
            self._check_versions()
            self._check_launcher()
            self._check_missing(now)
        return self._is_over

    def _check_versions(self) -> None:
        for rank, version in sorted(self._folder.agent_versions().items()):
            if version != self._version:
                raise RuntimeError(
                    f"host {rank} runs an agent of Tesón {version}, but this program uses "
                    f"{self._version}"
                )

    def _check_launcher(self) -> None:
        try:
            count = self._launcher.count_hosts()
        except RuntimeError as error:
            services.warn(Cost(f"{error}; still waiting for {self._launcher.describe()}"))
            return
        if count == 0:
            self._folder.mark_released()
            raise RuntimeError(
                "it has ended before its hosts joined. It was cancelled, or the hosts lack Tesón "
                f"or the folder '{self._folder.path}' at the same paths"
                + self._folder.last_output("host-0.log")
                + self._folder.last_output("srun.log")
            )
        if count < self._spec.host_count:
            raise RuntimeError(f"it needs {self._spec.host_count} hosts, and has only {count} left")

    def _check_missing(self, now: float) -> None:
        started = self._folder.agent_versions()
        present = native.control("present_ranks", pool=str(self._folder.path))
        # A batch job's program runs only once SLURM has started that job.
        is_queued = not started and not self._folder.runs_this_program
        if is_queued or len(present) >= self._spec.host_count:
            self._short_since = None
            return
        self._short_since = self._short_since or now
        rank = min(set(range(self._spec.host_count)) - set(present))
        if rank in started:
            seconds = JOIN_SECONDS_MAX
            cause = "It is lost, or cannot reach this machine; `interface=` chooses another network"
        else:
            seconds = START_SECONDS_MAX
            cause = f"It is lost, or lacks Tesón or '{self._folder.path}' at the same paths"
        if now > self._short_since + seconds:
            raise RuntimeError(
                f"host {rank} has not joined within {seconds:g} s, and no spare is left. {cause}"
                + self._folder.last_output(f"host-{rank}.log")
                + self._folder.last_output("srun.log")
            )
