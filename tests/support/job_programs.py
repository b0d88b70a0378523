"""Runs programs that leave the agents of their jobs behind."""

import contextlib
import itertools
import os
import signal
import subprocess
import sys
import textwrap

from actor_programs import PROGRAMS, processes
from harness import Run, wait_until
from interpreter import PACKAGE

PRELUDE = """\
from probe import *
from teson.actor import *
from teson.job import *

def probes(hosts, **options):
    return hosts.spawn_procs(**options).spawn("probes", Probe)
def ask(hosts, function, *args):
    return probes(hosts).run.call(function, *args).get().values()
def agents(hosts):
    return ask(hosts, os.getppid)
def pause(name="go"):
    print("pausing for", name, flush=True)
    while not os.path.exists(name):
        time.sleep(0.05)
"""


class Programs:
    """Starts programs in a case's folder. `prefix` and `env` lead into an emulated cluster."""

    def __init__(self, case, prefix=(), env=None):
        self.case = case
        self.prefix = prefix
        self.env = env or {}
        self.numbers = itertools.count()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for pid in processes(self.case):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)

    def write(self, body):
        path = self.case.folder / f"program{next(self.numbers)}.py"
        path.write_text(PRELUDE + textwrap.dedent(body))
        return path

    def start_command(self, *words, **env):
        folder = self.case.folder
        output = folder / f"output-{len(self.case.runs)}.txt"
        variables = {**os.environ, "PYTHONPATH": f"{PROGRAMS}:{PACKAGE}", "PYTHONUNBUFFERED": "1"}
        variables |= {"TESON_PYTHON": sys.executable, "TEST_FOLDER": str(folder)}
        with output.open("w") as out:
            process = subprocess.Popen(
                [*self.prefix, "env", "-C", folder, *words],
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=out,
                env=variables | self.env | env,
            )
        self.case.runs.append(Run(process, folder / "runs", output))
        return self.case.runs[-1]

    def start(self, body, **env):
        return self.start_command(sys.executable, self.write(body), **env)

    def run_command(self, *words, status=0, **env):
        run = self.start_command(*words, **env).wait(300)
        assert run.status == status, f"status {run.status}\n{run.text()[-4000:]}"
        return run.text()

    def run(self, body, status=0, **env):
        return self.run_command(sys.executable, self.write(body), status=status, **env)

    def teson_job(self, *words, status=0):
        return self.run_command(sys.executable, "-m", "teson.job", *words, status=status)

    def allocations(self):
        return sorted(self.case.folder.glob(".monarch/allocations/*"))

    def agent_pids(self):
        """Returns them by (allocation, rank)."""
        return {
            (os.path.basename(words[3]), int(words[5])): pid
            for pid, words in processes(self.case).items()
            if words[1:3] == ["host", "--join"] and "--rank" in words
        }

    def wait_until_nothing_is_left(self):
        case = self.case
        wait_until(lambda: not processes(case), 60, lambda: f"left behind: {processes(case)}")


def line(text, label):
    """Returns the rest of the one line that begins with the label."""
    (found,) = (each for each in text.splitlines() if each.startswith(f"{label} "))
    return found.removeprefix(f"{label} ")
