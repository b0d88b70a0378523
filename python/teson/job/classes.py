"""The job classes for this machine, ssh and SLURM."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence

from teson.actor import services
from teson.actor.unsupported import explain
from teson.notices import NotChecked

from . import holdings
from .base import JobTrait
from .folder import Folder
from .spec import IDLE_SECONDS, Spec
from .variables import without_secrets


class LocalJob(JobTrait):
    """Gives each of the names in `hosts` the program's own host."""

    _process: subprocess.Popen[bytes] | None = None

    def __init__(self, hosts: Sequence[str] = ("hosts",)) -> None:
        super().__init__(Spec("LocalJob", dict.fromkeys(_words("hosts", hosts), 1)))

    def apply(self, client_script: str | None = None) -> None:
        """Runs the Python file `client_script` in the background, if there is one."""
        if self.active:
            return
        if client_script is not None:
            self._run_client(client_script)
        super().apply()

    @property
    def process(self) -> subprocess.Popen[bytes]:
        """Is the process of `client_script`."""
        if self._process is None:
            raise ValueError("the job has no process; call apply(client_script=…) first")
        return self._process

    def _run_client(self, script: str) -> None:
        self._in_main(holdings.prepare_local_batch)
        os.makedirs(".monarch/logs", exist_ok=True)
        logs = self._log_dir = tempfile.mkdtemp(prefix="job_", dir=".monarch/logs")
        with open(f"{logs}/stdout.log", "w") as output, open(f"{logs}/stderr.log", "w") as errors:
            self._process = subprocess.Popen(
                [sys.executable, script],
                env=without_secrets(),
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=errors,
                start_new_session=True,
            )
        services.tell(f"started '{script}' as process {self._process.pid}, with logs in '{logs}'")


class ProcessJob(JobTrait):
    """Starts agents on this machine, each of which counts as a host.

    `meshes` gives the number of hosts for each name, and `env` adds variables for the procs.
    """

    def __init__(
        self,
        meshes: Mapping[str, int],
        env: Mapping[str, str] | None = None,
        *,
        spares: int = 0,
        idle_timeout: int = IDLE_SECONDS,
        health: str | None = None,
    ) -> None:
        if not isinstance(env, (Mapping, type(None))):
            raise TypeError(f"env: expected a dict of variables, found a {type(env).__name__}")
        for name, value in (env or {}).items():
            if not isinstance(name, str) or not re.fullmatch(r"[^=\0]+", name):
                raise ValueError(f"env: expected a variable's name, found {name!r}")
            if not isinstance(value, str) or "\0" in value:
                raise TypeError(f"env: expected a string without zero bytes for {name!r}")
        spec = Spec("ProcessJob", meshes, spares, idle_timeout, {"env": dict(env or {})})
        super().__init__(spec, health=health)


class SSHJob(JobTrait):
    """Starts agents with ssh, or with the program in `TESON_SSH`, on the hosts of `add_mesh`.

    `spares` names further hosts. Tesón picks its own ports, and ignores `monarch_port`.
    """

    def __init__(
        self,
        python_exe: str = "python",
        ssh_args: Sequence[str] = (),
        monarch_port: int | None = None,
        transport: str = "tcp",
        *,
        spares: Sequence[str] = (),
        idle_timeout: int = IDLE_SECONDS,
        health: str | None = None,
        deep_check: str | None = None,
        interface: str | None = None,
    ) -> None:
        if transport != "tcp":
            raise ValueError(explain(f"transport {transport!r}", "use `teson run --encrypt`"))
        _warn_of_another_python(python_exe)
        options = {"ssh_args": _words("ssh_args", ssh_args), "hosts": {}, "spare_hosts": []}
        spec = Spec("SSHJob", idle_timeout=idle_timeout, options=options)
        super().__init__(spec, health=health, deep_check=deep_check, interface=interface)
        spec.options["spare_hosts"] = self._new_hosts("spares", spares)
        spec.spares = len(spares)

    def add_mesh(self, name: str, hosts: Sequence[str]) -> None:
        """Adds a mesh of these hosts, in this order."""
        names = self._new_hosts("hosts", hosts, replaced=name)
        self._add_mesh(name, len(names))
        self._spec.options["hosts"][name] = names

    def _new_hosts(self, what: str, hosts: Sequence[str], replaced: str = "") -> list[str]:
        names, options = _words(what, hosts), self._spec.options
        seen = {host for mesh, its in options["hosts"].items() if mesh != replaced for host in its}
        seen.update(options["spare_hosts"])
        for name in names:
            if not re.fullmatch(r"[^-\s]\S*", name):
                raise ValueError(f"{what}: expected a host's name, found {name!r}")
            if name in seen:
                raise ValueError(f"{what}: the job has {name!r} already; share that host's mesh")
            seen.add(name)
        return names


class SlurmJob(JobTrait):
    """Submits one batch job for the nodes of all `meshes`, and for `spares` further nodes.

    `slurm_args` are further options of sbatch. A job that waits in the queue for more than
    `job_start_timeout` seconds is cancelled. Tesón picks its own ports, and ignores `monarch_port`
    and `bind_to`.
    """

    _submits_batch_jobs = True

    def __init__(
        self,
        meshes: Mapping[str, int],
        python_exe: str = "python",
        slurm_args: Sequence[str] = (),
        monarch_port: int | None = None,
        job_name: str = "monarch_job",
        ntasks_per_node: int = 1,
        time_limit: str | None = None,
        partition: str | None = None,
        log_dir: str | os.PathLike[str] | None = None,
        exclusive: bool = True,
        gpus_per_node: int | None = None,
        cpus_per_task: int | None = None,
        mem: str | None = None,
        job_start_timeout: float | None = None,
        account: str | None = None,
        qos: str | None = None,
        out_of_cluster: bool = False,
        attach_to: str | None = None,
        bind_to: str | None = None,
        *,
        spares: int = 0,
        idle_timeout: int = IDLE_SECONDS,
        health: str | None = None,
        deep_check: str | None = None,
        interface: str | None = None,
    ) -> None:
        if out_of_cluster or attach_to:
            alternative = "run the program on a login node, since the nodes connect to it"
            raise ValueError(explain("out_of_cluster and attach_to", alternative))
        if not isinstance(job_name, str) or not re.fullmatch(r"[^,/%\\\n]+", job_name):
            raise ValueError(f"job_name: expected a name without , / % or \\, found {job_name!r}")
        if gpus_per_node is not None and (type(gpus_per_node) is not int or gpus_per_node < 0):
            raise ValueError(
                f"gpus_per_node: expected a number, found {gpus_per_node!r}; choose a type of GPU "
                "in slurm_args"
            )
        _warn_of_another_python(python_exe)
        options = {
            "slurm_args": _words("slurm_args", slurm_args),
            "job_name": job_name,
            "ntasks_per_node": ntasks_per_node,
            "time_limit": time_limit,
            "partition": partition,
            "log_dir": log_dir and os.path.abspath(log_dir),
            "exclusive": exclusive,
            "gpus_per_node": gpus_per_node or None,
            "cpus_per_task": cpus_per_task,
            "mem": mem,
            "account": account,
            "qos": qos,
        }
        if slurm_args and not slurm_args[0].startswith("-"):
            raise ValueError(
                f"slurm_args: expected options such as '--constraint=h100', found {slurm_args[0]!r}"
            )
        for name, value in options.items():
            for each in value if isinstance(value, list) else [value]:
                if not isinstance(each, (str, int, type(None))) or "\n" in str(each):
                    raise ValueError(f"{name}: expected a number or a line of text, found {each!r}")
        spec = Spec("SlurmJob", meshes, spares, idle_timeout, options)
        super().__init__(
            spec,
            health=health,
            deep_check=deep_check,
            interface=interface,
            start_timeout=job_start_timeout,
        )

    def add_mesh(self, name: str, num_nodes: int) -> None:
        """Adds a mesh, before the job is requested."""
        self._add_mesh(name, num_nodes)

    @property
    def _slurm_job_id(self) -> str | None:
        """torchtitan's launcher reads this."""
        folder = self._in_main(holdings.folder_of)
        return Folder(folder).handle.get("number") if folder else None


def _words(what: str, given: Sequence[str]) -> list[str]:
    words = list(given) if isinstance(given, (list, tuple)) else None
    if words is None or not all(isinstance(word, str) for word in words):
        raise TypeError(f"{what}: expected a list of strings, found {given!r}")
    return words


def _warn_of_another_python(python_exe: str) -> None:
    path = shutil.which(python_exe) or python_exe
    if python_exe != "python" and os.path.dirname(path) != os.path.dirname(sys.executable):
        services.warn(
            NotChecked(f"python_exe is ignored: procs use this program's Python, {sys.executable}")
        )
