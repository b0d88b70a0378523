"""An allocation whose agents are background processes, here or behind ssh."""

from __future__ import annotations

import abc
import os
import shlex
import subprocess
from typing import Callable

from .launcher import Launcher
from .variables import without_secrets

_AT_ONCE = 32
_ANSWER_SECONDS_MAX = 120
# It must not ask for a password, and must notice that a machine is gone.
_SSH_OPTIONS = """-oBatchMode=yes -oConnectTimeout=10 -oServerAliveInterval=5
-oServerAliveCountMax=3""".split()
_END = (
    "{runs} || exit 0; kill -INT {pid}; n=0; "
    "while {runs} && [ $n -lt 100 ]; do sleep 0.1; n=$((n + 1)); done; "
    "if {runs}; then kill -KILL {pid}; fi"
)


class Daemons(Launcher):
    @abc.abstractmethod
    def _names(self) -> list[str]:
        """Returns the name of each rank's host."""

    @abc.abstractmethod
    def _shell(self, name: str, script: str) -> list[str]:
        """Returns a command that runs the script on that host."""

    def start(self, client_script: str | None) -> None:
        self._run_everywhere(self._start_script, must_succeed=True)

    def count_hosts(self) -> int:
        return self._run_everywhere(self._runs)

    def end(self) -> None:
        # A host that cannot be reached ends its agent after the idle timeout.
        self._run_everywhere(lambda rank: _END.format(runs=self._runs(rank), pid=self._pid(rank)))

    def _start_script(self, rank: int) -> str:
        folder = shlex.quote(str(self.folder.path))
        agent = self.folder.agent_command(str(rank), f"--name={self._names()[rank]}")
        libraries = os.environ.get("LD_LIBRARY_PATH")
        return (
            f"cd {folder} || {{ echo the hosts must share this folder >&2; exit 1; }}; "
            + (f"export LD_LIBRARY_PATH={shlex.quote(libraries)}; " if libraries else "")
            + f"setsid sh -c {shlex.quote(agent)} </dev/null >/dev/null 2>&1 & "
            + f"echo $! >host-{rank}.pid"
        )

    def _pid(self, rank: int) -> str:
        return f'"$(cat {shlex.quote(str(self.folder.path))}/host-{rank}.pid)"'

    def _runs(self, rank: int) -> str:
        """A process number may have been reused, so the command line must name the folder."""
        return f"grep -qsF {shlex.quote(str(self.folder.path))} /proc/{self._pid(rank)}/cmdline"

    def _run_everywhere(self, script_of: Callable[[int], str], must_succeed: bool = False) -> int:
        """Returns on how many hosts the script has succeeded."""
        names = self._names()
        commands = [self._shell(name, script_of(rank)) for rank, name in enumerate(names)]
        errors: list[str | None] = []
        for first in range(0, len(commands), _AT_ONCE):
            errors += _errors_of(commands[first : first + _AT_ONCE])
        for name, error in zip(names, errors):
            if must_succeed and error is not None:
                raise RuntimeError(f"cannot start an agent on host '{name}': {error}")
        return errors.count(None)


class Processes(Daemons):
    is_local = True

    def start(self, client_script: str | None) -> None:
        self.folder.set_inherited(without_secrets())
        super().start(client_script)

    def describe(self) -> str:
        return f"ProcessJob {self.folder.name}"

    def _names(self) -> list[str]:
        ranks = range(self.spec.host_count + self.spec.spares)
        return [f"{self.folder.name}-{rank}" for rank in ranks]

    def _shell(self, name: str, script: str) -> list[str]:
        return ["sh", "-c", script]


class Ssh(Daemons):
    def describe(self) -> str:
        return f"SSHJob {self.folder.name}"

    def other_hosts(self) -> list[str]:
        return self._names()

    def _names(self) -> list[str]:
        hosts = self.spec.options["hosts"]
        named = [host for mesh in self.spec.meshes for host in hosts[mesh]]
        return [*named, *self.spec.options["spare_hosts"]]

    def _shell(self, name: str, script: str) -> list[str]:
        own = self.spec.options["ssh_args"]
        other = os.environ.get("TESON_SSH")
        # ssh uses the first value of an option, and starts the command in any kind of shell.
        ssh = [other, *own] if other else ["ssh", *own, *_SSH_OPTIONS]
        return [*ssh, name, f"exec sh -c {shlex.quote(script)}"]


def _errors_of(commands: list[list[str]]) -> list[str | None]:
    """Runs the commands at once, and returns None for each that has succeeded.

    Programs kill their jobs in atexit handlers, where Python starts no threads.
    """
    try:
        children = [
            subprocess.Popen(
                command,
                env=without_secrets(),
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.PIPE,
            )
            for command in commands
        ]
    except FileNotFoundError as error:
        raise RuntimeError(f"{error.filename} is not on PATH; TESON_SSH names another") from None
    return [_error_of(child) for child in children]


def _error_of(child: subprocess.Popen[bytes]) -> str | None:
    with child:
        try:
            _, errors = child.communicate(timeout=_ANSWER_SECONDS_MAX)
        except subprocess.TimeoutExpired:
            child.kill()
            return f"no answer in {_ANSWER_SECONDS_MAX} s"
    return None if child.returncode == 0 else errors.decode(errors="replace").strip()
