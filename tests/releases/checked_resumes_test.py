"""Runs of 0.3.0 (861df3c6) resume, and its witnesses and fingerprints still check the resume."""

import shutil
import tarfile

import pytest
from interpreter import PYTHON, needs, needs_python
from launching import ENVIRONMENT, launch, start
from released_runs import RELEASES, teson
from torchrunning import MATCHES

pytestmark = [pytest.mark.slow, pytest.mark.forks("torch")]

RELEASE = RELEASES / "861df3c6"
TORCHRUN = ["torchrun", "--set=cluster.heartbeat_ms=1000", "--nproc-per-node=2", "--max-restarts=0"]
DDP = ["--resume={ddp-out/step_*}", "ddp.py"]


@pytest.fixture(autouse=True)
def unpack(case, monkeypatch):
    needs_python()
    shutil.copytree(RELEASE / "jobs", case.folder, dirs_exist_ok=True)
    with tarfile.open(RELEASE / "runs.tar.xz") as archive:
        archive.extractall(case.folder)
    for path in case.folder.glob("runs/*/fingerprints.jsonl"):
        replace_in(path, "/tmp/teson-release", str(case.folder.resolve()))
    for name, value in {**ENVIRONMENT, "GLOO_SOCKET_IFNAME": "lo", "TESON_PYTHON": PYTHON}.items():
        monkeypatch.setenv(name, str(value))


def replace_in(path, old, new):
    assert old in path.read_text()
    path.write_text(path.read_text().replace(old, new))


def assert_checked_and_right(case, script, said):
    assert "differs" not in said and "not checked" not in said, said
    expected = (case.folder / f"expected/{script}.json").read_text()
    assert (case.folder / "result.json").read_text() == expected


def fork_loader_workers(case):
    """The stored script has no guard for `__main__`, so since Python 3.14 it needs this edit."""
    needs("torchdata")
    options = '{"num_workers": 1, '
    replace_in(case.folder / "loaders.py", options, options + '"multiprocessing_context": "fork", ')


def test_loaders_go_on_in_the_middle_of_an_epoch(case):
    fork_loader_workers(case)
    said = launch(case, "runs/loaders", ["loaders.py"], replicas=2).text()
    assert "resumed from step 6 " in said
    assert_checked_and_right(case, "loaders", said)


def test_the_witness_notices_another_gradient(case):
    """On another kind of CPU, that is only a warning."""
    fork_loader_workers(case)
    replace_in(case.folder / "exact.py", ".abs()", ".square()")
    run = start(case, "runs/loaders", ["loaders.py"], options=["--steps=8"]).wait()
    assert "step 7 differs in the gradient" in run.text()


@pytest.mark.parametrize(
    "script, words",
    [
        pytest.param("ddp", DDP, id="ddp"),
        pytest.param("trainer", ["trainer.py"], id="trainer", marks=pytest.mark.cold),
    ],
)
def test_the_same_command_resumes_a_torchrun_job(case, script, words):
    needs("transformers")
    (folder,) = case.folder.glob(f"runs/{script}-*")
    teson(case, "report", folder)
    assert '"steps":7,' in (folder / "report.html").read_text()
    said = teson(case, *TORCHRUN, *words).stderr
    assert f"resumed from step 4 ({MATCHES}" in said and "match up to step 7" in said, said
    assert_checked_and_right(case, script, said)


def test_fingerprints_notice_a_lost_optimizer(case):
    replace_in(case.folder / "ddp.py", 'optimizer.load_state_dict(state["optimizer"])', "")
    said = teson(case, *TORCHRUN, *DDP, status=1).stderr
    assert "weights of step 4, but no optimizer state" in said
