"""What all job classes share."""

from __future__ import annotations

import copy
import os
import secrets
import time
from collections.abc import Callable, Mapping
from typing import Any, TypeVar, cast

from teson.actor import HostMesh, services
from teson.actor.actor_mesh import agents
from teson.actor.compat.telemetry import say_telemetry_is_ignored
from teson.actor.proc_mesh import POLL_SECONDS, result_of
from teson.actor.unsupported import explain

from . import holdings
from .spec import DEFAULT_JOB_PATH as DEFAULT_JOB_PATH
from .spec import Saved, Spec, encode, write_private

J = TypeVar("J", bound="JobTrait")
R = TypeVar("R")
_HEALTH_MODES = ("ignore", "observe", "act")


class JobState:
    """Has a HostMesh for each of the job's meshes, as an attribute of that name."""

    # These belong to Monarch's telemetry.
    admin_url = dashboard_url = telemetry_url = query_engine = query_engine_client = None

    def __init__(self, hosts: Mapping[str, HostMesh]) -> None:
        self._hosts = dict(hosts)

    def __getattr__(self, name: str) -> HostMesh:
        hosts: dict[str, HostMesh] = vars(self).get("_hosts", {})
        if name not in hosts:
            raise AttributeError(f"the job has no mesh {name!r}; it has {', '.join(hosts)}")
        return hosts[name]

    def __repr__(self) -> str:
        return f"JobState({self._hosts})"


class IgnoredConfig:
    """Takes the arguments of one of Monarch's configurations, which has no effect here."""

    def __init__(self, *args: object, **options: object) -> None:
        vars(self).update(options)


class TelemetryConfig(IgnoredConfig):
    """Has no effect."""


class MeshAdminConfig(IgnoredConfig):
    """Has no effect."""


class JobTrait:
    """The base of all job classes. A job can be sent to actors, and used there."""

    _submits_batch_jobs = False

    def __init__(
        self,
        spec: Spec | None = None,
        *,
        health: str | None = None,
        deep_check: str | None = None,
        interface: str | None = None,
        start_timeout: float | None = None,
    ) -> None:
        if spec is None:
            alternative = "start the program with `teson run --hosts` or `--listen`"
            raise TypeError(explain("interface for further schedulers", alternative))
        if health is not None and health not in _HEALTH_MODES:
            raise ValueError(f"health: expected one of {_HEALTH_MODES}, found {health!r}")
        for name, text in {"deep_check": deep_check, "interface": interface}.items():
            if not isinstance(text, (str, type(None))):
                raise TypeError(f"{name}: expected a string, found {text!r}")
        if not isinstance(start_timeout, (int, float, type(None))):
            raise TypeError(f"job_start_timeout: expected seconds, found {start_timeout!r}")
        if deep_check and health == "ignore":
            raise ValueError("health='ignore' turns deep_check off too; give health='observe'")
        settings = {
            "health": health,
            "deep_check": deep_check,
            "interface": interface,
            "start_timeout": start_timeout,
        }
        spec.settings |= {name: value for name, value in settings.items() if value is not None}
        self._spec = spec
        self._key = secrets.token_hex(8)
        self._folder: str | None = None  # lets another program load a pickle of this object

    def apply(self, client_script: str | None = None) -> None:
        """Requests new hosts, unless the job has some, and does not wait for them.

        With `client_script`, a batch job runs that command on its first node, and ends with it.
        """
        if client_script is not None and not self._submits_batch_jobs:
            raise RuntimeError(f"{self._spec.kind} cannot run a client_script; use a SLURM job")
        if client_script is not None and not client_script.strip():
            raise ValueError("client_script: expected a command, such as 'python train.py'")
        self._check_request()
        self._in_main(holdings.apply, client_script)
        self._folder = self._in_main(holdings.folder_of)

    def state(self, cached_path: str | os.PathLike[str] | None = DEFAULT_JOB_PATH) -> JobState:
        """Waits for the job's hosts, and returns its meshes.

        A job without hosts attaches to the allocation that `cached_path` names, or else requests
        one and records it there.
        """
        self._check_request()
        self._in_main(holdings.prepare, os.path.abspath(cached_path) if cached_path else None)
        self._folder = self._in_main(holdings.folder_of)
        while (meshes := self._in_main(holdings.meshes)) is None:
            time.sleep(POLL_SECONDS)
        return JobState(meshes)

    def kill(self) -> None:
        """Stops the procs on the job's hosts, which is no failure, and releases the hosts."""
        self._in_main(holdings.kill)
        self._folder = None

    @property
    def active(self) -> bool:
        """Is true from the request until the kill. It does not ask the scheduler."""
        return self._in_main(holdings.is_active)

    @property
    def apply_id(self) -> str | None:
        """Is the name of the job's allocation, if it has one."""
        folder = self._in_main(holdings.folder_of)
        return folder and os.path.basename(folder)

    def dumps(self) -> bytes:
        """Returns JSON for `job_loads`."""
        return encode([Saved(self._spec, self._in_main(holdings.folder_of))])

    def dump(self, filename: str | os.PathLike[str]) -> None:
        """Saves the job for `job_load`."""
        write_private(filename, self.dumps())

    def enable_telemetry(self: J, *args: object, **options: object) -> J:
        """Does nothing, and says so once."""
        say_telemetry_is_ignored()
        return self

    enable_admin = enable_telemetry

    def remote_mount(self, *args: object, **options: object) -> None:
        """Is not provided."""
        raise NotImplementedError(explain("mounts", "use a shared file system"))

    gather_mount = remote_mount

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self._spec.meshes})"

    def _check_request(self) -> None:
        """Raises an error if this kind of job cannot get hosts here."""

    def _add_mesh(self, name: str, count: int) -> None:
        if self.active:
            raise RuntimeError("add_mesh: the job has its hosts already; kill it, or use another")
        self._spec.add_mesh(name, count)

    def _in_main(self, function: Callable[..., R], *args: Any) -> R:
        spec = copy.deepcopy(self._spec)
        claim = holdings.Claim(self._key, spec, self._folder, os.getcwd())
        return in_main(function, claim, *args)


def in_main(function: Callable[..., R], *args: Any) -> R:
    services.check_process()
    if services.own_proc == services.MAIN_PROC:
        return function(*args)
    return cast(R, result_of(agents([services.MAIN_PROC]).run.call_one(function, *args)))
