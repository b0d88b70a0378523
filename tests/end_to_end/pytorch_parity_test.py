# ctest: parallel
"""A user's module trains as in one PyTorch process on the whole batch: see random_jobs.py."""

import os
import subprocess
from pathlib import Path

from harness import TESON, main
from python_test import PACKAGE, PYTHON, needs_python


def compare(case, seed):
    needs_python()
    done = subprocess.run(
        [PYTHON, Path(__file__).resolve().with_name("random_jobs.py"), TESON.absolute()],
        cwd=case.folder,
        env={**os.environ, "JOB_SEED": str(seed), "PYTHONPATH": str(PACKAGE)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, f"JOB_SEED={seed}\n{done.stderr[-3000:]}"


def adamw_on_two_replicas_with_a_kill(case):
    compare(case, 0)


def other_optimizers_shards_and_resumes(case):
    for seed in (1, 2, 3):
        compare(case, seed)


if __name__ == "__main__":
    main(adamw_on_two_replicas_with_a_kill, other_optimizers_shards_and_resumes)
