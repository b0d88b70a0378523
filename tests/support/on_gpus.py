"""Runs the jobs of tests/gpu: on this machine's GPUs under tools/test_gpu, and else on the mock."""

import os
import random
import re
import signal
import subprocess
import sys
import time

import launching
import on_mock_gpus
import pytest
import sweeps
from baselines import locked
from harness import SOURCE, TESON, wait_until
from interpreter import PACKAGE

IS_REAL = "TESON_TEST_GPUS" in os.environ
GPUS = int(os.environ.get("TESON_TEST_GPUS", "8"))
WORKERS_MAX = 4  # of one job
PYTHON = sys.executable if IS_REAL else on_mock_gpus.PYTHON
SCRIPTS = SOURCE / "tests/gpu/scripts"
PHASES = ("compute", "reduce", "vote", "apply", "checkpoint")
WAITING = ["cluster.min_replicas=2"]
# A test of seconds that has not ended by now hangs. The harness multiplies this by its patience.
SECONDS = 15 if IS_REAL else 120


def needs_real_gpu(reason):
    return pytest.mark.skipif(not IS_REAL, reason=f"the mock runs no {reason}; see make test-gpu")


def environment(transport="nccl"):
    variables = launching.ENVIRONMENT | {"TESON_PYTHON": str(PYTHON)}
    if not IS_REAL:
        variables |= on_mock_gpus.environment()
    if transport == "staged":
        variables["TESON_HOST_STAGING"] = "1"
    elif GPUS < WORKERS_MAX:
        variables["TESON_NCCL_ON_ONE_GPU"] = "1"
    return variables | {"NCCL_SOCKET_IFNAME": "lo", "NCCL_DEBUG": "WARN"}


def finish(run, status=0, seconds=SECONDS):
    assert run.wait(seconds).status == status, f"exit status {run.status}\n{run.text()[-4000:]}"
    return run


def start_script(case, name, command, sets=(), transport="nccl", **arguments):
    sets = [f"model.python={PYTHON}", *sets]
    env = environment(transport)
    return launching.start(case, name, command, sets=sets, env=env, program=TESON, **arguments)


def launch(case, name, command, status=0, **arguments):
    return finish(start_script(case, name, command, **arguments), status)


def start_training(case, name, sets, transport="nccl", **arguments):
    sets = ["train.device=cuda", "train.compute=bf16", *sets]
    return case.start(name, sets=sets, env=environment(transport), **arguments)


def train(case, name, sets, status=0, **arguments):
    return finish(start_training(case, name, sets, **arguments), status)


def plain(case, *command, on_one_gpu=True):
    """Runs a script under plain Python, and returns its output."""
    env = os.environ | environment() | ({} if IS_REAL else {"PYTHONPATH": str(PACKAGE)})
    if on_one_gpu:  # A Trainer would spread over all GPUs.
        env["CUDA_VISIBLE_DEVICES"] = env.get("CUDA_VISIBLE_DEVICES", "0").partition(",")[0]
    folder = case.folder / "plain"
    folder.mkdir(exist_ok=True)
    words = [str(word) for word in (PYTHON, *command)]
    done = subprocess.run(
        words, env=env, cwd=folder, capture_output=True, text=True, timeout=900, check=False
    )
    assert done.returncode == 0, done.stdout[-2000:] + done.stderr[-4000:]
    return done.stdout


def alone_on_the_gpus():
    """Large jobs take turns, since only one of them fits."""
    return locked(f"{os.environ['TESON_TEST_SESSION']}/large")


def kills_in(phases):
    """One kill in each phase, for a job whose first replica saves in every second step."""
    return [
        f"kill:replica={0 if phase == 'checkpoint' else n % 2},step={2 * n},phase={phase}"
        for n, phase in enumerate(phases, 1)
    ]


def sha_of(run, failures=0):
    """The hash of a run that has had so many failures, and has lost no step."""
    summary = run.summary()
    assert (len(summary["failures"]), summary["steps_lost"]) == (failures, 0), run.text()
    return launching.sha_of(run)


def logs(run):
    return "".join(path.read_text(errors="replace") for path in run.folder.glob("logs/*"))


def assert_transport(run, transport):
    assert "using host staging" not in logs(run), logs(run)[-3000:]
    assert ("NCCL version" in logs(run)) == (IS_REAL and transport == "nccl"), logs(run)[-3000:]


def losses_in(text):
    """The losses that a script of tests/gpu/scripts has printed, by step."""
    found = dict(re.findall(r"LOSS (\d+) (\S+)", text))
    return [float(found[step]) for step in sorted(found, key=int)]


def losses_of(run):
    return [line["loss"] for line in run.lines("metrics.jsonl")]


def strike_at_random(run, kind, count):
    """Kills or stops a random worker of three at a random time, whenever all three train."""
    choice = random.Random(sweeps.SEED)

    def has_three():
        epochs = [each for each in run.lines("events.jsonl") if each["kind"] == "epoch"]
        assert run.process.poll() is None, run.text()
        return bool(epochs) and len(epochs[-1]["cause"].split()) == 4

    def failures():
        return sum(each["kind"] == "failure" for each in run.lines("events.jsonl"))

    for _ in range(count):
        wait_until(has_three, SECONDS, run.text)
        run.wait_step(run.step() + 1, SECONDS)
        time.sleep(choice.uniform(0, 0.3))
        before = failures()
        workers = [pid for pid, name in run.processes().items() if name == "teson-worker"]
        os.kill(choice.choice(workers), signal.SIGKILL if kind == "kill" else signal.SIGSTOP)
        wait_until(lambda: failures() > before and not has_three(), SECONDS, run.text)  # noqa: B023


def assert_blames_no_host(run):
    events = run.lines("events.jsonl")
    assert not [each for each in events if each["kind"] == "evidence"], events
    actions = {each["cause"] for each in events if each["kind"] == "action"}
    assert actions <= {"start again", "resume"}, events
