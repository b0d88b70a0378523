"""An allocation whose agents are background processes, here or behind ssh."""

from __future__ import annotations

import abc
import functools
import os
import re
import shlex
import subprocess
from collections.abc import Callable
from typing import NamedTuple

from .launcher import Launcher
from .variables import without_secrets

_AT_ONCE = 32
_ANSWER_SECONDS_MAX = 120
# It must not ask for a password, and must notice that a machine is gone.
_SSH_OPTIONS = """-oBatchMode=yes -oConnectTimeout=10 -oServerAliveInterval=5
-oServerAliveCountMax=3""".split()
_SSH_HAS_FAILED = 255
# A process has no command line while it executes another program, as a starting agent does.
_LIVES = "{runs} || {{ [ -e /proc/$pid/task ] && sleep 1 && {runs}; }} || exit 1"
# This finds an agent whose folder was removed. The brackets keep the script from finding itself.
_SEARCH = "grep -las '[/]{name}.--rank.{rank}.--' /proc/[0-9]*/cmdline | head -n 1 | cut -d/ -f3"
_END = (
    _LIVES + "; kill -INT $pid; n=0; "
    "while {runs} && [ $n -lt 100 ]; do sleep 0.1; n=$((n + 1)); done; "
    "if {runs}; then kill -KILL $pid; fi"
)


class _Answer(NamedTuple):
    status: int
    errors: str


class Daemons(Launcher):
    """Runs short shell scripts on the hosts, which start, find and end the agents."""

    @abc.abstractmethod
    def _names(self) -> list[str]:
        """Returns the name of each rank's host."""

    @abc.abstractmethod
    def _shell(self, name: str, script: str) -> list[str]:
        """Returns a command that runs the script on that host."""

    def start(self, client_script: str | None) -> None:
        for name, answer in zip(self._names(), self._run_everywhere(self._start_script)):
            if answer.status != 0:
                raise RuntimeError(f"cannot start an agent on host '{name}': {answer.errors}")

    def count_hosts(self) -> int:
        answers = self._run_everywhere(functools.partial(self._about_agent, _LIVES))
        count = sum(answer.status == 0 for answer in answers)
        for name, answer in zip(self._names(), answers):
            if count == 0 and answer.status == _SSH_HAS_FAILED:
                raise RuntimeError(f"cannot reach host '{name}': {answer.errors}")
        return count

    def end(self) -> None:
        # A host that cannot be reached ends its agent after the idle timeout.
        self._run_everywhere(functools.partial(self._about_agent, _END))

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

    def _about_agent(self, script: str, rank: int) -> str:
        pid_file = shlex.quote(f"{self.folder.path}/host-{rank}.pid")
        search = _SEARCH.format(name=re.sub(r"\W", ".", self.folder.name), rank=rank)
        # A process number may have been reused, so the command line must name the folder. The
        # folders above that one may have been renamed.
        runs = f"grep -qsF {shlex.quote('/' + self.folder.name)} /proc/$pid/cmdline"
        return f"pid=$(cat {pid_file} || {search}); " + script.format(runs=runs)

    def _run_everywhere(self, script_of: Callable[[int], str]) -> list[_Answer]:
        commands = [self._shell(name, script_of(rank)) for rank, name in enumerate(self._names())]
        answers: list[_Answer] = []
        for first in range(0, len(commands), _AT_ONCE):
            answers += _run_together(commands[first : first + _AT_ONCE])
        return answers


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


def _run_together(commands: list[list[str]]) -> list[_Answer]:
    """Uses no threads, since Python starts none in the atexit handlers that kill jobs."""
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
    return [_answer_of(child) for child in children]


def _answer_of(child: subprocess.Popen[bytes]) -> _Answer:
    with child:
        try:
            _, errors = child.communicate(timeout=_ANSWER_SECONDS_MAX)
        except subprocess.TimeoutExpired:
            child.kill()
            return _Answer(_SSH_HAS_FAILED, f"no answer in {_ANSWER_SECONDS_MAX} s")
    return _Answer(child.returncode, errors.decode(errors="replace").strip())
