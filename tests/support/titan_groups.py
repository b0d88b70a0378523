"""Runs torchtitan's torchft groups under SLURM or Kubernetes, and injects failures into them.

What the groups did is read from their own records (programs/titan_group.py), and not from Tesón's.
"""

import contextlib
import json
import os
import signal
import subprocess
import time

import with_torchft
from harness import SOURCE, TESON, Run, wait_until
from kubernetes import Kubernetes
from slurm import Slurm
from torchrunning import PROGRAMS, pids_of_group

WAIT_SECONDS = 900


class OnSlurm(Slurm):
    def launcher(self):
        return self.prefix

    def options(self):
        return []

    def host_of(self, pid):
        python = with_torchft.python().name
        return next(node for node in self.nodes if pid in self.processes(node, python))

    def controllers_host(self):
        return self.run("squeue", "--noheader", "--format=%B")

    def lose(self, host):
        self.kill_node(host)


class OnKubernetes(Kubernetes):
    def launcher(self):
        return self.on_near()

    def options(self):
        return ["--on=kubernetes", "--image=none", "--claim=shared", "--limits=cpu=1"]

    def host_of(self, pid):
        return next(node for node in self.hosts if str(pid) in self.processes(node))

    def controllers_host(self):
        first = "--selector=batch.kubernetes.io/job-completion-index=0"
        return self.kubectl("get", "pods", first, "--output=jsonpath={.items[0].spec.nodeName}")

    def lose(self, host):
        """The host falls silent, so the other groups get no reset of their connections."""
        self.cut(host)
        self.kill(host)


def group_program(case, *options):
    """Returns the script that a group runs, with its arguments."""
    path = f"{PROGRAMS}:{SOURCE}/examples/torchrun"
    return [PROGRAMS / "titan_group.py", case.folder, path, *options]


def submit(case, cluster, way, groups, ranks, spares, *program):
    """Starts the groups through `teson torchrun`, or through `teson run torchtitan_groups.py`."""
    python = with_torchft.python()
    words = [f"--spares={spares}", *cluster.options()]
    if way == "torchrun":
        words += [f"--run-dir={case.folder}/run", "--set=cluster.heartbeat_ms=1000"]
        words += [f"--set=model.python={python}", f"--replicas={groups}", "--nnodes=1"]
        words += [f"--nproc-per-node={ranks}"]
    else:
        words += [f"--nodes={groups}", "--heartbeat=5", copy_of_example(case)]
        words += [f"--groups={groups}", f"--gpus={ranks}", "--max-restarts=100", "--"]
    command = [
        *cluster.launcher(),
        "env",
        "-C",
        case.folder,
        TESON.resolve(),
        way,
        *words,
        *program,
    ]
    variables = os.environ | cluster.environment() | {"TESON_PYTHON": str(python)}
    output = case.folder / "output.txt"
    with output.open("w") as out:
        process = subprocess.Popen(
            map(str, command), stdin=subprocess.DEVNULL, stdout=out, stderr=out, env=variables
        )
    case.runs.append(Run(process, case.folder / "run", output))
    return case.runs[-1]


def copy_of_example(case):
    copy = case.folder / "code/torchtitan_groups.py"
    copy.parent.mkdir()
    copy.write_text((SOURCE / "examples/python" / copy.name).read_text())
    return copy


class Groups:
    """Reads the groups' records, and finds their processes."""

    def __init__(self, case, run, count, ranks):
        self.folder = case.folder
        self.run = run
        self.count = count
        self.ranks = ranks

    def records(self, kind, group="*", rank="*"):
        texts = (path.read_text() for path in self.folder.glob(f"records/{group}-{rank}"))
        lines = (json.loads(line) for text in texts for line in text.split("\n")[:-1])
        return sorted((each for each in lines if each["kind"] == kind), key=lambda e: e["time"])

    def starts(self):
        """Returns how often each group has come as far as loading its checkpoint."""
        return [len(self.records("load", group, 0)) for group in range(self.count)]

    def pids(self, group):
        return pids_of_group(self.folder, group)

    def kill_all(self):
        pids = [pid for group in range(self.count) for pid in self.pids(group)]
        for number in (signal.SIGSTOP, signal.SIGKILL):
            for pid in pids:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, number)

    def wait_until_all_train(self, starts, steps=2):
        """Waits for `steps` steps of all groups together, each group after so many `starts`."""

        def has_trained(group):
            loads = self.records("load", group, 0)
            assert len(loads) <= starts[group], f"group {group} has restarted\n{self.output()}"
            if len(loads) < starts[group]:
                return False
            own = (e for e in self.records("step", group, 0) if e["life"] == loads[-1]["life"])
            return [each["groups"] for each in own][-steps:] == [self.count] * steps

        def have_trained():
            assert self.run.process.poll() is None, self.output()
            return all([has_trained(group) for group in range(self.count)])

        wait_until(lambda: time.sleep(1) or have_trained(), WAIT_SECONDS, self.output)

    def end(self):
        """Lets the groups end some steps from now, and returns that step."""
        last = self.records("step")[-1]["step"] + 4
        (self.folder / f"last{last}").touch()
        assert self.run.wait(WAIT_SECONDS).status == 0, self.output()
        return last

    def output(self):
        return "".join(e for e in self.run.text().splitlines(True) if " - INFO - " not in e)[-6000:]
