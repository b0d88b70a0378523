"""The commands under a container's rules: with a memory limit, and as PID 1."""

import json
import os
import re
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

import harness
import pytest
import torchrunning

pytestmark = [pytest.mark.slow, pytest.mark.cpu_torch]

LIMIT = 1 << 30
FILL = f"memory = b'x' * {LIMIT}"
AS_INIT = ["unshare", "--pid", "--fork", "--mount-proc", "--kill-child"]
# Like a rank with a DataLoader, it has children when it dies.
ORPHANS = """
import os, pathlib, signal, subprocess, time
def zombies():
    return sum(") Z 1 " in stat.read_text() for stat in pathlib.Path("/proc").glob("[0-9]*/stat"))
if int(os.environ["TORCHELASTIC_RESTART_COUNT"]) < 3:
    for _ in range(8):
        subprocess.Popen(["sleep", "60"])
    signal.raise_signal(signal.SIGKILL)
signal.signal(signal.SIGTERM, lambda *_: print("got SIGTERM", flush=True) or os._exit(0))
print("zombies:", zombies(), flush=True)
time.sleep(600)
"""


@pytest.fixture
def limited():
    """Makes a cgroup with a memory limit, and returns the words that run a command in it."""
    own = re.search(r"(?m)^\d+:memory:/(.*)", Path("/proc/self/cgroup").read_text())
    parent = Path("/sys/fs/cgroup/memory", own[1] if own else "")
    if not own or not os.access(parent, os.W_OK):
        pytest.skip("needs a memory cgroup of version 1 in which it may make others")
    groups = []

    def make():
        groups.append(Path(tempfile.mkdtemp(prefix="teson-test-", dir=parent)))
        (groups[-1] / "memory.limit_in_bytes").write_text(str(LIMIT))
        (groups[-1] / "memory.swappiness").write_text("0")
        return ["sh", "-c", f'echo $$ >{groups[-1]}/cgroup.procs && exec "$0" "$@"']

    yield make
    for group in groups:
        procs = group / "cgroup.procs"
        harness.wait_until(lambda procs=procs: not procs.read_text(), 60, procs.read_text)
        group.rmdir()


def a_worker_of(run):
    listed = subprocess.check_output([harness.TESON, "ps", run.folder, "--json"])
    (workers,) = (mesh for mesh in json.loads(listed)["meshes"] if mesh["name"] == "workers")
    return workers["procs"][0]["pid"]


@pytest.mark.parametrize("is_ours", [True, False], ids=["ours", "another_jobs"])
def test_an_oom_kill_is_reported_only_if_it_was_ours(limited, case, is_ours):
    job = limited()
    run = case.start(sets=[*harness.ENDLESS, "checkpoint.interval=1h"], prefix=job)
    run.wait_step(5)
    worker = a_worker_of(run)
    Path(f"/proc/{worker}/oom_score_adj").write_text("1000")
    filler = subprocess.run([*(job if is_ours else limited()), sys.executable, "-c", FILL])
    assert filler.returncode == -signal.SIGKILL
    if not is_ours:
        os.kill(worker, signal.SIGKILL)
    harness.wait_until(lambda: "replica 0 failed" in run.text(), harness.HANG_SECONDS, run.text)
    assert ("OOM kill" in run.text()) == is_ours, run.text()
    run.process.send_signal(signal.SIGINT)
    run.wait()


@pytest.mark.parametrize("is_ours", [True, False], ids=["ours", "another_jobs"])
def test_torchrun_reports_an_oom_kill_only_if_it_was_ours(limited, case, is_ours):
    other = [*limited(), sys.executable, "-c", FILL]
    killed = f"import os, subprocess; subprocess.run({other}); os.kill(os.getpid(), 9)"
    (case.folder / "train.py").write_text(FILL if is_ours else killed)
    run = torchrunning.start(case, "--standalone", "--max-restarts=0", "train.py", prefix=limited())
    assert ("OOM kill" in torchrunning.expect(run, 1, "SIGKILL").text()) == is_ours, run.text()


def test_as_pid_1_it_reaps_orphans_and_passes_on_signals(case):
    if subprocess.run([*AS_INIT, "true"], capture_output=True).returncode:
        pytest.skip("needs the right to make a PID namespace")
    (case.folder / "train.py").write_text(ORPHANS)
    run = torchrunning.start(case, "--standalone", "train.py", prefix=AS_INIT)
    harness.wait_until(lambda: "zombies:" in run.text(), harness.HANG_SECONDS, run.text)
    assert "zombies: 0" in run.text(), run.text()
    init = Path(f"/proc/{run.process.pid}/task/{run.process.pid}/children").read_text()
    os.kill(int(init), signal.SIGTERM)
    run.wait()
    assert run.text().count("got SIGTERM") == 1, run.text()
    assert subprocess.run([*AS_INIT, harness.TESON, "nonsense"]).returncode == 2
