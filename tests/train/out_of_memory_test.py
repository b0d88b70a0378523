"""A worker that the kernel kills for lack of memory.

This runs alone: the kernel counts such kills for the whole machine, so a SIGKILL in another test
would be reported with the same cause.
"""

import json
import os
import pathlib
import signal
import subprocess

import harness
import pytest

pytestmark = [pytest.mark.slow, pytest.mark.alone]


def test_a_worker_for_which_memory_ran_out_is_told_so(case):
    group = pathlib.Path("/sys/fs/cgroup/memory") / f"teson-test-{os.getpid()}"
    try:
        group.mkdir()
    except OSError as error:
        pytest.skip(f"no group of processes with a limit of memory can be made: {error}")
    try:
        (group / "memory.limit_in_bytes").write_text("64K")
        run = case.start(sets=[*harness.ENDLESS, "checkpoint.interval=1h"])
        run.wait_step(5)
        worker = subprocess.run(
            [harness.TESON, "ps", run.folder, "--json"], capture_output=True, text=True, check=True
        ).stdout
        worker = next(mesh for mesh in json.loads(worker)["meshes"] if mesh["name"] == "workers")[
            "procs"
        ][0]["pid"]
        (group / "cgroup.procs").write_text(str(worker))
        run.process.send_signal(signal.SIGUSR1)  # a checkpoint is copied before it is written
        harness.wait_until(lambda: "replica 0 failed" in run.text(), 30, run.text)
        assert "memory ran out" in run.text(), run.text()
        run.process.send_signal(signal.SIGINT)
        run.wait()
    finally:
        harness.wait_until(
            lambda: not (group / "cgroup.procs").read_text(), 10, lambda: "it has processes"
        )
        group.rmdir()
