"""A preemption signals every process, and the workers of data loaders live until the save."""

import contextlib
import os
import re
import signal
from pathlib import Path

import pytest
from chain import events
from harness import TESON, Run, wait_until
from interpreter import PACKAGE, PYTHON
from slurm import Slurm
from torchrunning import MATCHES, SCRIPTS, TWO, environment, expect, start, torchrun, weights


def start_with_workers(case, *words):
    (case.folder / "slow").touch()
    words = [*TWO, "--snapshots=off", SCRIPTS / "workers.py", "loop", "out", *words]
    return start(case, *words, PYTHONPATH=PACKAGE)


def expect_save(case, run, step):
    expect(run, 1, "stopped")
    assert max(map(int, os.listdir(case.folder / "out"))) >= step
    assert "cannot be asked" not in run.text() and not run.summary()["failures"]


@pytest.mark.parametrize(
    "whom",
    [pytest.param("all", marks=pytest.mark.slow), pytest.param("by_name", marks=pytest.mark.soak)],
)
def test_a_preemption_saves_although_the_loader_has_workers(case, whom):
    psutil = pytest.importorskip("psutil")
    run = start_with_workers(case)
    run.wait_step(5, 300)
    done = run.step()
    processes = psutil.Process(run.process.pid).children(recursive=True)
    script = str(SCRIPTS / "workers.py")
    assert sum(script in each.cmdline() for each in processes) >= 2 + 2 * 2
    if whom == "by_name":  # as `pkill -f` does, which misses the node's own process
        processes = [each for each in processes if script in each.cmdline()]
    for process in (run.process, *processes):
        process.send_signal(signal.SIGTERM)
    expect_save(case, run, done)


@pytest.mark.soak
@pytest.mark.parametrize("method", ["fork", "spawn", "forkserver"])
def test_a_preemption_spares_workers_of_any_start_method(case, method):
    run = start_with_workers(case, method, "persistent")
    run.wait_step(10, 300)  # in the second epoch
    done = run.step()
    run.signal_all(signal.SIGTERM)
    expect_save(case, run, done)


@pytest.mark.soak
@pytest.mark.parametrize("method", ["spawn", "forkserver"])
def test_a_preemption_spares_workers_that_are_still_importing(case, method):
    run = start_with_workers(case, method, "slow_imports")
    wait_until(lambda: len(list(case.folder.glob("importing-*"))) == 2, 300, run.text)
    run.signal_all(signal.SIGTERM)
    (case.folder / "slow").unlink()
    expect_save(case, run, 8)


@pytest.mark.soak
@pytest.mark.parametrize("method", ["spawn", "forkserver"])
def test_children_of_a_new_python_die_of_sigterm_as_under_torchrun(case, method):
    words = ["--nproc-per-node=2", SCRIPTS / "signalled.py", method]
    ours = expect(start(case, "--max-restarts=0", *words), 0).text()
    theirs = torchrun(case, "--standalone", *words)
    assert len(re.findall("ended: .*", theirs)) == 3
    assert re.findall("ended: .*", ours) == re.findall("ended: .*", theirs)


def is_data_worker(pid):
    """Its command depends on the start method, which is `forkserver` since Python 3.14."""
    with contextlib.suppress(OSError):
        return Path(f"/proc/{pid}/comm").read_text() == "pt_data_worker\n"
    return False


@pytest.mark.soak
@pytest.mark.waits
@pytest.mark.parametrize("kind", ["loop", "trainer"])
def test_a_preemption_by_slurm_loses_no_step(case, kind):
    (slow := case.folder / "slow").touch()
    script = SCRIPTS / "workers.py"
    (case.folder / "job.sh").write_text(
        f"#!/bin/sh\nsrun {TESON} torchrun --run-dir=run --snapshots=off --nnodes=2"
        " --set=cluster.heartbeat_ms=1000 --rdzv-backend=c10d --rdzv-endpoint=127.0.0.1:29500"
        f" {script} {kind} out\n"
    )
    run = Run(None, case.folder / "run", case.folder / "output")
    run.output.touch()
    variables = {"STEPS": 200, "PYTHONPATH": PACKAGE}
    os.environ.update(environment(**variables))
    with Slurm(2, case.folder) as slurm:
        options = [
            "--nodes=2",
            "--exclusive",
            "--no-requeue",
            "--open-mode=append",
            f"--output={run.output}",
        ]
        submit = ["sbatch", f"--chdir={case.folder}", *options, case.folder / "job.sh"]
        slurm.run(*submit)
        run.wait_step(5, 300)
        pythons = ("n2", os.path.basename(PYTHON))
        wait_until(lambda: sum(map(is_data_worker, slurm.processes(*pythons))) == 2, 60, run.text)
        done = run.step()
        urgent = ["--partition=urgent", "--exclusive", "--nodes=2", "--output=/dev/null"]
        slurm.run("sbatch", *urgent, "--wrap=true")
        wait_until(lambda: (run.folder / "summary.json").exists(), 60, run.text)
        stop = run.summary()
        assert stop["status"] == "stopped" and not stop["failures"], run.text()
        slow.unlink()
        slurm.run(*submit)
        wait_until(lambda: run.text().count("report: ") == 2, 300, run.text)
    (resumed,) = events(run, "resumed")
    assert MATCHES in resumed["cause"] and run.summary()["status"] == "completed", run.text()
    # A loop's save is known to be complete only after one more step, which the restart repeats.
    assert resumed["step"] >= max(done, stop["steps"] - (kind == "loop")), run.text()
    plain = torchrun(case, "--standalone", *TWO, script, kind, "plain", **variables)
    assert weights(run.text()) == weights(plain)
