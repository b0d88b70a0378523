"""An allocation as a SLURM batch job."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
import sys
import time

from .folder import BATCH_VARIABLE
from .launcher import Launcher
from .variables import without_secrets

_ANSWER_SECONDS_MAX = 120
# How long a cancelled job is awaited, and how often squeue is asked meanwhile.
_END_SECONDS_MAX, _END_POLL_SECONDS = 10, 0.5
# These would hide a job from squeue or scancel, or make scancel ask questions.
_FILTERS = re.compile(r"(SQUEUE|SCANCEL)_.*")
# A job that is submitted from within another must not inherit that job's description.
_OF_ENCLOSING_JOB = re.compile(r"(SLURM|SLURMD|SRUN)_(?!CONF|JWT|CLUSTERS).*")
# These describe the tasks of the user's options, and srun would apply them to the agents.
_OF_TASKS = """SLURM_NTASKS SLURM_NPROCS SLURM_NTASKS_PER_NODE SLURM_NTASKS_PER_GPU
SLURM_CPUS_PER_TASK SRUN_CPUS_PER_TASK SLURM_TRES_PER_TASK SLURM_GPUS_PER_TASK SLURM_EXACT
SLURM_TASKS_PER_NODE SLURM_TRES_BIND SLURM_GPU_BIND""".split()
# The step outlives any of its agents, also under a site's OOMKillStep.
_SRUN = """env SLURM_OOM_KILL_STEP=0 srun --no-kill --kill-on-bad-exit=0 --wait=0 --mpi=none
--cpu-bind=none --overlap --ntasks-per-node=1 --export=ALL""".split()
_NAMED_OPTIONS = {
    "account": "account",
    "cpus_per_task": "cpus-per-task",
    "gpus_per_node": "gpus-per-node",
    "mem": "mem",
    "ntasks_per_node": "ntasks-per-node",
    "partition": "partition",
    "qos": "qos",
    "time_limit": "time",
}
_TASK = "trap : TERM; while :; do ({agent}); case $? in {again}) sleep 1 ;; *) exit ;; esac; done"
_KILLED, _GAVE_UP = "137", "3"  # exit statuses of an agent


class Slurm(Launcher):
    """Finds its job by name, which is known before sbatch answers, and is never used again."""

    scheduler = "SLURM"

    @property
    def _name(self) -> str:
        return f"{self.spec.options['job_name']}_{self.folder.name}"

    @property
    def _nodes(self) -> int:
        return self.spec.host_count + self.spec.spares

    def start(self, client_script: str | None) -> None:
        variables = without_secrets()
        variables.pop(BATCH_VARIABLE, None)
        if "SLURM_JOB_ID" in variables:
            variables = {n: v for n, v in variables.items() if not _OF_ENCLOSING_JOB.fullmatch(n)}
        self.folder.set_inherited(variables)
        # The batch job's own program is what users read, so its output is where Monarch puts it.
        default = os.getcwd() if client_script else str(self.folder.path)
        logs = os.path.abspath(self.spec.options["log_dir"] or default)
        os.makedirs(logs, exist_ok=True)
        lines = ["#!/bin/sh", *self._commands(client_script), ""]
        # A site's SBATCH_* variables override a script's directives, but not the command line.
        words = ["sbatch", "--export=ALL", *self._options(logs)]
        # A requeued job would hold its nodes again, for a program that may be gone.
        words += ["--parsable", "--no-requeue", "--no-kill"]
        words += [f"--job-name={self._name}", f"--nodes={self._nodes}"]
        answer = _run(words, variables, "\n".join(lines))
        # Sites add banners to the answer.
        found = re.search(r"^(\d+)(?:;(\S+))?$", answer, re.MULTILINE)
        if not found:
            raise RuntimeError(f"expected a job's number from sbatch, found {answer!r}")
        self.folder.set_handle(number=found[1], cluster=found[2], logs=logs)

    def count_hosts(self) -> int:
        return self._nodes if set(self._states()) - {"COMPLETING"} else 0

    def end(self) -> None:
        self._ask("scancel")
        deadline = time.monotonic() + _END_SECONDS_MAX
        while self._states() and time.monotonic() < deadline:
            time.sleep(_END_POLL_SECONDS)

    def describe(self) -> str:
        return f"SLURM job {self.folder.handle.get('number', self._name)}"

    def _states(self) -> list[str]:
        answer = self._ask("squeue", "--all", "--noheader", "--format=state=%T")
        return re.findall(r"^state=(\w+)", answer, re.MULTILINE)

    def _ask(self, program: str, *options: str) -> str:
        words = [program, *options, f"--user={os.getuid()}", f"--name={self._name}"]
        if cluster := self.folder.handle.get("cluster"):
            words.append(f"--clusters={cluster}")
        return _run(words, {n: v for n, v in os.environ.items() if not _FILTERS.fullmatch(n)})

    def _options(self, logs: str) -> list[str]:
        options = self.spec.options
        stem = f"{logs.replace('%', '%%')}/slurm_%j_{self._name}"
        words = [f"--output={stem}.out", f"--error={stem}.err"]
        for key, option in _NAMED_OPTIONS.items():
            if options[key] is not None:
                words.append(f"--{option}={options[key]}")
        if options["exclusive"]:
            words.append("--exclusive")
        for entry in options["slurm_args"]:
            # An entry without a dash is the value of the option before.
            words += shlex.split(entry) if entry.startswith("-") else [entry]
        return words

    def _commands(self, client_script: str | None) -> list[str]:
        # srun does not restart an agent that was killed. In a batch job, whose program may take
        # long to attach, an agent that gives up has only checked that the batch script still runs.
        again = f"{_KILLED} | {_GAVE_UP}" if client_script else _KILLED
        agent = self.folder.agent_command("$SLURM_NODEID")
        task = _TASK.format(agent=agent, again=again)
        srun = [*_SRUN, f"--nodes={self._nodes}"]
        if gpus := self.spec.options["gpus_per_node"]:
            srun.append(f"--gpus-per-node={gpus}")
        step = f"(unset {' '.join(_OF_TASKS)}; exec {shlex.join([*srun, '/bin/sh', '-c', task])})"
        # srun reports the agents' end as errors, which would alarm the reader of the job's output.
        step += f" 2>{shlex.quote(str(self.folder.path))}/srun.log"
        if not client_script:
            return [step]
        client = shlex.split(client_script)
        if client[0].endswith(".py"):
            client.insert(0, sys.executable)
        marker = f"{BATCH_VARIABLE}={shlex.quote(str(self.folder.path))}"
        return [f"{step} &", f"export {marker}", f"exec {shlex.join(client)}"]


def _run(words: list[str], variables: dict[str, str], text: str = "") -> str:
    try:
        done = subprocess.run(
            words,
            input=text,
            env=variables,
            capture_output=True,
            text=True,
            errors="replace",
            timeout=_ANSWER_SECONDS_MAX,
            check=False,
        )
    except FileNotFoundError:
        raise RuntimeError(
            f"SlurmJob needs {words[0]}, which is not on PATH; run the program on a login node, or "
            "supply its hosts with `teson run --hosts` or `--on kubernetes`"
        ) from None
    except subprocess.TimeoutExpired:
        raise RuntimeError(f"{words[0]} has not answered in {_ANSWER_SECONDS_MAX} s") from None
    if done.returncode != 0:
        raise RuntimeError(f"{words[0]} has failed: {done.stderr.strip()}")
    return done.stdout
