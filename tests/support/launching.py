"""Starts `teson launch` for the tests."""

import contextlib
import json
import math
import os
import re
import signal
import subprocess
import time

from baselines import baseline
from harness import HANG_SECONDS, SOURCE, TESON, Run, wait_until
from interpreter import PACKAGE, PYTHON, needs_python

SCRIPTS = SOURCE / "tests/launch/scripts"
ENVIRONMENT = {"OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1", "HF_HUB_DISABLE_TELEMETRY": "1"}
ENVIRONMENT["TESON_STANDBY_SECONDS"] = "off"  # `workers` could not tell them apart.
PATIENT = ["cluster.heartbeat_ms=1000", "cluster.grace_seconds=60"]
TIMINGS = ("_runtime", "_per_second", "_time")
STATE_WARNING = re.compile("teson: `|has not restored|has changed from")
WARNING = re.compile("warning: (?!whole parameters)|teson: (?!lighthouse|the workers use)")
LOOP = SCRIPTS / "loop.py"
WAITING = ["cluster.min_replicas=2"]  # so that a replacement cannot miss the end


def start(
    case,
    name,
    command,
    replicas=1,
    inject=(),
    sets=(),
    options=(),
    env=None,
    prefix=(),
    program=None,
    seeds=("train.seed=1",),  # Tests compare the runs of unseeded scripts.
):
    if not program:
        needs_python()
    folder, output = case.folder / name, case.folder / f"{name}-{len(case.runs)}.txt"
    words = [
        *prefix,
        program or TESON.absolute(),
        "launch",
        "--run-dir",
        folder,
        *(() if replicas is None else ("--replicas", replicas)),
    ]
    for value in (f"model.python={PYTHON}", *PATIENT, *seeds, *sets):
        words += ["--set", value]
    for value in inject:
        words += ["--inject", value]
    with output.open("w") as out:
        process = subprocess.Popen(
            [str(word) for word in (*words, *options, *command)],
            stdin=subprocess.DEVNULL,
            stdout=out,
            stderr=out,
            cwd=case.folder,
            env=os.environ | ENVIRONMENT | (env or {}),
        )
    case.runs.append(Run(process, folder, output))
    return case.runs[-1]


def launch(case, name, command, status=0, **arguments):
    run = start(case, name, command, **arguments).wait()
    assert run.status == status, f"exit status {run.status}, not {status}\n{run.text()[-4000:]}"
    return run


def plain(case, command, env=None):
    """Runs the script under `python`. As the reference, it is never a fork."""
    needs_python()
    done = subprocess.run(
        [str(word) for word in ("env", "--unset=TESON_TEST_FORKS", PYTHON, *command)],
        capture_output=True,
        text=True,
        cwd=case.folder,
        env=os.environ | ENVIRONMENT | {"PYTHONPATH": str(PACKAGE)} | (env or {}),
        timeout=5 * HANG_SECONDS,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def sha_of(run):
    summary = run.summary()
    assert summary["status"] == "completed" and len(summary["weights_sha256"]) == 64, run.text()
    assert not summary["faults_unfired"], run.text()
    return summary["weights_sha256"]


@baseline
def undisturbed_sha(case, command):
    """That of one worker. `command` must name a script of the checkout."""
    return sha_of(launch(case, f"undisturbed-{len(case.runs)}", command))


def workers(run):
    return [pid for pid, name in run.processes().items() if name.startswith("python")]


def send(pids, what):
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, what)


@contextlib.contextmanager
def held(run):
    """Lets the present workers run only in short bursts, so that the script cannot end before
    others have started. It yields a function that waits for a condition meanwhile."""
    pids = workers(run)

    def wait(condition):
        def after_a_burst():
            send(pids, signal.SIGSTOP)
            time.sleep(1)
            send(pids, signal.SIGCONT)
            return condition() or run.process.poll() is not None

        wait_until(after_a_burst, 120, run.text)

    try:
        send(pids, signal.SIGSTOP)
        yield wait
    finally:
        send(pids, signal.SIGCONT)


def epochs_with(run, replicas):
    """How many epochs have had so many members."""
    events = run.lines("events.jsonl")
    return sum(e["kind"] == "epoch" and len(e["cause"].split()) == replicas + 1 for e in events)


def assert_close(found, expected, tolerance=1e-5):
    """Lists of logged lines. Timings are left out."""
    assert len(found) == len(expected) > 0, (found, expected)
    for line, plain_line in zip(found, expected):
        assert line.keys() == plain_line.keys(), (line, plain_line)
        for key, value in plain_line.items():
            if isinstance(value, float) and not key.endswith(TIMINGS):
                is_close = math.isclose(line[key], value, rel_tol=tolerance, abs_tol=tolerance)
                assert is_close or math.isnan(value) and math.isnan(line[key]), (key, line, value)
            elif not key.endswith(TIMINGS):
                assert line[key] == value, (key, line, plain_line)


def read_lines(path):
    return [json.loads(line) for line in path.read_text().splitlines()]


def loop(*options):
    return [LOOP, "out.json", *options]
