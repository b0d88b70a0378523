"""SLURM nodes whose GPUs are the test device, and which a test can break."""

import contextlib
import os
import shutil
import signal

import on_device
from harness import ENDLESS, TESON

SETS = [*on_device.SETS[1:], *ENDLESS]
# A file named after a node takes its GPUs away: from workers, or from the admission check too.
WORKER = """#!/bin/sh
[ -e {folder}/dead-$SLURMD_NODENAME ] && export TESON_TEST_DEVICE_COUNT=0
[ "$1" = rank ] && [ -e {folder}/broken-$SLURMD_NODENAME ] && export TESON_TEST_DEVICE_COUNT=0
exec {worker} "$@"
"""


class GpuNodes:
    def __init__(self, case, slurm):
        self.case, self.slurm = case, slurm
        self.programs = case.folder / "programs"
        self.programs.mkdir()
        shutil.copy(TESON, self.programs / "teson")
        worker = self.programs / "teson-worker"
        worker.write_text(
            WORKER.format(folder=self.programs, worker=TESON.resolve().with_name("teson-worker"))
        )
        worker.chmod(0o755)

    def start(self, name, *arguments, sets=(), prefix=(), **controls):
        device = on_device.environment(count=self.slurm.gpus, allow_sync=1, **controls)
        return self.case.start(
            name,
            sets=[*SETS, *sets],
            arguments=arguments,
            program=self.programs / "teson",
            prefix=[*self.slurm.prefix, *prefix],
            # The stand-in for NCCL refuses two ranks with one GPU number, even on two nodes.
            env={**self.slurm.environment(), **device, "TESON_HOST_STAGING": "1"},
        )

    def working(self):
        return [node for node in self.slurm.nodes if self.slurm.trains(node)]

    def fail_admission(self, node):
        (self.programs / f"dead-{node}").touch()

    def fail_every_start(self, node):
        (self.programs / f"broken-{node}").touch()
        for pid in self.slurm.trains(node):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)

    def stop_and_compare(self, run):
        """Stops the job for good, and compares its weights with one undisturbed worker's."""
        run.wait_step(run.step() + 2)
        job = (run.folder / "slurm.job").read_text()
        self.slurm.run("scontrol", "update", f"JobId={job}", "Requeue=0")
        self.slurm.run("scancel", "--batch", "--signal=TERM", job)
        run.wait()
        self.compare(run)

    def compare(self, run):
        found = run.summary()
        sets = [*ENDLESS, f"train.steps={found['steps']}", "cluster.replicas=1"]
        assert found["weights_sha256"] == on_device.sha_of(on_device.train(self.case, sets)), found
