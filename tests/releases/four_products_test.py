"""What 0267a267 has stored resumes: a run of each command, a replicated actor and a job."""

import json
import shutil
import tarfile

import pytest
from interpreter import PYTHON, needs_python
from launching import ENVIRONMENT, launch
from released_runs import RELEASES, assert_same_steps, run, teson
from torchrunning import MATCHES

pytestmark = [pytest.mark.slow, pytest.mark.forks("torch")]

RELEASE = RELEASES / "0267a267"
OLDER_JOBS = "861df3c6/jobs/exact.py", "861df3c6/jobs/ddp.py", "d91eebb/jobs/modules.py"
OLDER_JOBS += "8afae632/jobs/census.py", "8afae632/jobs/job.json"
LOAD_JOBS = """
import json, pathlib
from teson.job import job_load
for name in "process_job.json", "slurm_job.json":
    (stored,) = json.loads(pathlib.Path(name).read_bytes())["jobs"]
    (loaded,) = json.loads(job_load(name).dumps())["jobs"]
    assert loaded == stored | {"folder": None}, name
job = job_load("process_job.json")
print(job, job.state("process_job.json").trainers.size())
job.kill()
"""


@pytest.fixture(autouse=True)
def unpack(case, monkeypatch):
    needs_python()
    here = case.folder.resolve()
    shutil.copytree(RELEASE / "jobs", here, dirs_exist_ok=True)
    for name in OLDER_JOBS:
        shutil.copy(RELEASES / name, here)
    with tarfile.open(RELEASE / "runs.tar.xz") as archive:
        archive.extractall(here)
    patterns = "teson-runs/*/fingerprints.jsonl", "runs/*/config.toml", "*_job.json"
    for path in [path for pattern in patterns for path in here.glob(pattern)]:
        path.write_text(path.read_text().replace("/tmp/teson-release", str(here)))
    variables = {**ENVIRONMENT, "GLOO_SOCKET_IFNAME": "lo", "TESON_PYTHON": PYTHON}
    for name, value in {**variables, "TEST_FOLDER": case.folder}.items():
        monkeypatch.setenv(name, str(value))


def assert_result_of(case, script):
    paths = case.folder / "result.json", case.folder / f"expected/{script}.json"
    found, expected = (json.loads(path.read_text()) for path in paths)
    assert found == expected


@pytest.mark.parametrize("name", ["built_in", "python_model"])
def test_teson_train_resumes(case, name):
    assert "resumed from step 3 " in teson(case, "train", f"{name}.toml").stderr
    assert_same_steps(case.folder / "runs" / name, case.folder / "expected" / name)


def test_teson_launch_resumes(case):
    said = launch(case, "runs/census", ["census.py", "job.json"]).text()
    assert "resumed from step 6 " in said and "differs" not in said, said
    assert_result_of(case, "census")


def test_teson_torchrun_resumes(case):
    options = "--set=cluster.heartbeat_ms=1000", "--nproc-per-node=2", "--max-restarts=0"
    said = teson(case, "torchrun", *options, "--resume={ddp-out/step_*}", "ddp.py").stderr
    assert f"resumed from step 4 ({MATCHES}" in said and "match up to step 7" in said, said
    assert_result_of(case, "ddp")


def test_a_replicated_actor_replays_its_journal_from_its_checkpoint(case):
    said = run(case, PYTHON, "learner.py", "resume")
    assert "not restored" not in said.stdout + said.stderr, said
    assert_result_of(case, "learner")


def test_saved_jobs_load_and_replace_an_allocation_that_has_ended(case):
    assert "ProcessJob({'trainers': 2}) 2" in run(case, PYTHON, "-c", LOAD_JOBS).stdout
