"""A step's kernels, copies, synchronizations and gathered bytes on mock GPUs must not grow."""

import json
import re

import pytest
from on_mock_gpus import SCRIPTS, SHARDS, WAITING, launch, plain_output

pytestmark = pytest.mark.soak

NAMES = "launches", "syncs", "to_host", "to_host_bytes", "to_device"
# What a worker may add to plain Python's step of one microbatch. Lower a count when it falls.
EXTRA_MAX = {
    ("llama", "replicas"): (47, 0, 2, 318, 4),
    ("llama", "shards"): (34, 0, 2, 170, 5),
    ("experts", "replicas"): (211, 9, 11, 838, 13),
    ("experts", "shards"): (195, 22, 16, 762, 19),
    ("norms", "replicas"): (128, 11, 13, 1587, 8),
    ("norms", "shards"): (93, 12, 14, 1507, 9),
}


def counts_in(text):
    return [json.loads(each) for each in re.findall("COUNTS (.*)", text)]


@pytest.mark.parametrize(("kind", "layout"), EXTRA_MAX)
def test_a_step_adds_no_more_work_than_it_did(case, kind, layout):
    script = SCRIPTS / "step_counts.py"
    (plain,) = counts_in(plain_output([script, kind, "1"], cwd=case.folder))
    sets = ["checkpoint.interval=off", "cluster.audit_cost=0"]
    if layout == "shards":
        run = launch(case, "run", [script, kind, 2], sets, options=SHARDS)
    else:
        run = launch(case, "run", [script, kind, 2], sets + WAITING, replicas=2)
    workers = counts_in("".join(path.read_text() for path in run.folder.glob("logs/*")))
    assert len(workers) == 2, run.text()

    for name, most in zip(NAMES, EXTRA_MAX[kind, layout]):
        assert max(each[name] for each in workers) <= plain[name] + most, (name, plain, workers)
    # A model that fits one window is gathered once, and each worker lacks the other's part.
    gathered = sum(each["gathered_bytes"] for each in workers)
    assert gathered == (plain["model_bytes"] if layout == "shards" else 0)
    if (kind, layout) == ("llama", "shards"):  # rounds_test.cpp counts the native exchanges.
        assert max(each["barriers"] for each in workers) <= 7, workers


@pytest.mark.parametrize(("replicas", "microbatches"), [(1, 1), (1, 4), (2, 1)])
def test_a_worker_waits_for_its_gpu_no_more_often_than_plain_python(case, replicas, microbatches):
    """With several replicas, a worker may wait once more."""
    script = [SCRIPTS / "step_counts.py", "llama"]
    (plain,) = counts_in(plain_output([*script, str(microbatches)], cwd=case.folder))
    sets = ["checkpoint.interval=off", "cluster.audit_cost=0", f"cluster.min_replicas={replicas}"]
    run = launch(case, "run", [*script, replicas * microbatches], sets, replicas=replicas)
    workers = counts_in("".join(path.read_text() for path in run.folder.glob("logs/*")))
    assert len(workers) == replicas, run.text()
    assert max(each["syncs"] for each in workers) <= plain["syncs"] + (replicas > 1), workers
