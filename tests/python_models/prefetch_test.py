"""A slow Dataset is loaded by a child process, with the bits of one that is not."""

import os
import pathlib
import signal

import pytest
from harness import wait_until
from interpreter import MODEL_FILES, PYTHON, needs_python

pytestmark = [pytest.mark.soak, pytest.mark.waits]

MODULE = MODEL_FILES / "slow_dataset.py"
JOB = f"""
[model]
module = "{MODULE}:net"
loss = "torch.nn.functional:mse_loss"
python = "{PYTHON}"
[data]
dataset = "{MODULE}:Samples"
skip_batches = ["150"]
[batch]
lanes = 2
microbatches = 2
sequences = 1
[train]
steps = 200
[cluster]
replicas = 1
"""


def start(case, name, route, seconds, sets=(), inject=(), **env):
    needs_python()
    (case.folder / "job.toml").write_text(JOB)
    env |= {"SECONDS_EACH": str(seconds), "LOADS": str(case.folder / f"{name}.loads")}
    sets = [f"train.route={route}", *sets]
    return case.start(name, config=case.folder / "job.toml", sets=sets, inject=inject, env=env)


def loaders(run):
    """For each sample, the child that has loaded it, or 0."""
    path = run.folder.with_suffix(".loads")
    return [int(pid) for pid in path.read_text().split()] if path.exists() else []


def sha(run):
    assert run.wait(600).status == 0, run.text()
    return run.summary()["weights_sha256"]


def logs(run):
    return "".join(path.read_text() for path in (run.folder / "logs").iterdir())


def assert_same_bits(case, route):
    fast = start(case, "fast", route, 0)
    expected = sha(fast)
    assert not any(loaders(fast))
    slow = start(case, "slow", route, 0.05)
    assert sha(slow) == expected
    assert all(loaders(slow)[-100:]), "the last samples come from the child, after a skipped batch"
    assert not pathlib.Path(f"/proc/{loaders(slow)[-1]}/exe").exists()
    killed = start(case, "killed", route, 0.05, ["cluster.replicas=2"], ["kill:replica=1,step=160"])
    assert sha(killed) == expected and any(loaders(killed))
    return expected


def test_the_compiler_keeps_its_bits(case):
    assert_same_bits(case, "compiler")


def test_hooks_keep_their_bits_also_when_the_child_fails(case):
    expected = assert_same_bits(case, "hooks")
    lost = start(case, "lost", "hooks", 0.05)
    wait_until(lambda: sum(map(bool, loaders(lost))) > 20, 200, lost.text)
    os.kill(max(loaders(lost)), signal.SIGKILL)
    assert sha(lost) == expected and not lost.summary()["failures"]
    assert "no longer prefetched: its process has ended" in logs(lost)
    other = start(case, "other", "hooks", 0.05, DIFFERS="1")
    assert sha(other) == expected and "makes another batch" in logs(other)
