"""What an operator does with a run: commands, hosts, alerts, stacks and the live report."""

import contextlib
import json
import os
import re
import shutil
import subprocess

import pytest
from borrowed import look_at
from chain import events
from harness import HANG_SECONDS, LENIENT, SOURCE, TESON, wait_until
from interpreter import PACKAGE, PYTHON

RECORD = ["--on-event", "cat >>alerts"]


def teson(*words, status=0):
    done = subprocess.run(
        [TESON, *map(str, words)], capture_output=True, text=True, timeout=600, check=False
    )
    assert done.returncode == status, (words, done)
    return done.stdout + done.stderr


def workers_of(run):
    meshes = json.loads(teson("ps", run.folder, "--json"))["meshes"]
    return next(mesh["procs"] for mesh in meshes if mesh["name"] == "workers")


@contextlib.contextmanager
def agents_of(run, program=TESON):
    """Yields a function that starts an agent on this machine, under a name of its own."""
    started = []

    def join(name, prefix=()):
        started.append(
            subprocess.Popen(
                [*prefix, program, "host", "--join", run.folder],
                env={**os.environ, "SLURMD_NODENAME": name},
                stdout=subprocess.DEVNULL,
            )
        )

    try:
        wait_until((run.folder / "controller").exists, 60, run.text)
        yield join
    finally:
        for agent in started:
            agent.kill()
            agent.wait()


def alerts(case, event):
    path = case.folder / "alerts"
    lines = path.read_text().splitlines() if path.exists() else []
    return [each for each in map(json.loads, lines) if each["event"] == event]


def stack_groups(text):
    return dict(re.findall(r"^(ranks? .*):\n((?:  .*\n)+)", text, re.MULTILINE))


def assert_nowhere(secret, run):
    paths = [run.output, *(path for path in run.folder.rglob("*") if path.is_file())]
    assert not [path for path in paths if secret.encode() in path.read_bytes()]


def assert_live(case, run):
    """The report and the metrics of a running job show one of its checkpoints."""
    report = run.folder / "report.html"
    saved = re.compile(r"^teson_checkpoint_step.* [1-9]\d*[05]$", re.MULTILINE)
    wait_until(report.exists, 90, run.text)
    wait_until(lambda: saved.search((case.folder / "metrics").read_text()), 90, run.text)
    wait_until(lambda: re.search(r'"live":{[^}]*"step":[1-9]', report.read_text()), 90, run.text)
    seen = look_at(case, run, report.read_text())
    found = re.fullmatch(
        r"Updated \d+ s ago · newest checkpoint: step (\d+), saved \d+ s ago", seen["live"]
    )
    assert found and int(found[1]) in [each["step"] for each in events(run, "checkpoint")], seen


def two_hosts(case):
    """The arguments for two hosts, each with an empty disk in the place of the run's folder."""
    if subprocess.run(["unshare", "--mount", "--uts", "true"], check=False).returncode != 0:
        pytest.skip("hosts with disks of their own need mount namespaces")
    ssh = case.folder / "ssh"
    script = 'hostname "$0" && mount -t tmpfs none "$1" && exec sh -c "$2"'
    ssh.write_text(
        f'#!/bin/sh\nexec unshare --mount --uts sh -c \'{script}\' "$1" {case.folder}/run "$2"\n'
    )
    ssh.chmod(0o755)
    arguments = ["--hosts", "n1,n2", "--listen", "tcp:127.0.0.1:0", "--health", "ignore"]
    return arguments, {"TESON_SSH": str(ssh)}


def strace(*words):
    found = shutil.which("strace") and subprocess.run(
        ["strace", "-o", "/dev/null", "true"], check=False
    )
    if not found or found.returncode != 0:
        pytest.skip("it needs strace")
    return ["strace", *map(str, words)]


def resumed_from(run):
    return [event["step"] for event in run.lines("events.jsonl") if event["kind"] == "resumed"]


def doctor(case, folder, *prefix, program=TESON, env=None):
    # The machine's own sinfo would ask its cluster.
    sinfo = case.folder / "stubs/sinfo"
    sinfo.parent.mkdir(exist_ok=True)
    sinfo.write_text("#!/bin/sh\necho slurm 24.11.5\n")
    sinfo.chmod(0o755)
    done = subprocess.run(
        [*prefix, program, "doctor", folder],
        env=os.environ | {"PATH": f"{sinfo.parent}:{os.environ['PATH']}"} | (env or {}),
        capture_output=True,
        text=True,
        timeout=HANG_SECONDS,
        check=False,
    )
    assert done.returncode == ("PROBLEM" in done.stdout), done
    return done.stdout


def enter_checkout(case):
    """Gives the case's folder the examples, the configurations and the build of a clone."""
    shell(case, "mkdir build configs")
    (case.folder / "build/release").symlink_to(TESON.absolute().parents[1])
    (case.folder / "examples").symlink_to(SOURCE / "examples")
    for config in SOURCE.glob("configs/*.toml"):
        (case.folder / "configs" / config.name).write_bytes(config.read_bytes())


def shell(case, command, script=None, status=0):
    """Runs a command as the manual or a message gives it."""
    sets = " ".join(f"--set {setting}" for setting in LENIENT)
    path = os.pathsep.join([str(TESON.absolute().parent), str(PYTHON.parent), os.environ["PATH"]])
    done = subprocess.run(
        ["sh", "-c", re.sub(r"^teson (train \S+|launch)", rf"\g<0> {sets}", command)],
        input=script,
        cwd=case.folder,
        env={**os.environ, "PATH": path, "PYTHONPATH": f"{PACKAGE}:examples/python"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == status, f"{script or command}\n{done.stderr[-3000:]}"
    return done.stdout + done.stderr
