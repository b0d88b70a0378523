"""A user's module trains as in one PyTorch process on the whole batch: see random_jobs.py."""

import os
import subprocess

import pytest
from harness import TESON
from interpreter import MODEL_FILES, PACKAGE, PYTHON, needs_python
from sweeps import sample

pytestmark = pytest.mark.forks("torch")


def compare(case, seed):
    needs_python()
    done = subprocess.run(
        [PYTHON, MODEL_FILES / "random_jobs.py", TESON.absolute()],
        cwd=case.folder,
        env={**os.environ, "JOB_SEED": str(seed), "PYTHONPATH": str(PACKAGE)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, f"JOB_SEED={seed}\n{done.stderr[-3000:]}"


@pytest.mark.slow
def test_adamw_on_two_replicas_with_a_kill(case):
    compare(case, 0)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 2, 3])
def test_other_optimizers_shards_and_resumes(case, seed):
    compare(case, seed)


@pytest.mark.soak
@pytest.mark.parametrize("seed", sample(range(4, 16), 3))
def test_random_jobs_train_as_in_pytorch(case, seed):
    compare(case, seed)
