"""Runs of 0.5.0 (9879aa4a) resume: with train version 4, with bf16 activations, and from a
checkpoint that was saved on request, whose inputs were recorded."""

import shutil
import tarfile

import on_device
import pytest
from interpreter import PYTHON, needs_python
from launching import ENVIRONMENT, launch, read_lines
from released_runs import RELEASES, teson
from torchrunning import MATCHES

pytestmark = [pytest.mark.slow, pytest.mark.forks("torch")]

RELEASE = RELEASES / "9879aa4a"
ON_REQUEST = ["torchrun", "--set=cluster.heartbeat_ms=1000", "--nproc-per-node=2"]
ON_REQUEST += ["--max-restarts=0", "--snapshots=off", "on_request.py", "job.json"]


@pytest.fixture(autouse=True)
def unpack(case, monkeypatch):
    needs_python()
    here = case.folder.resolve()
    shutil.copytree(RELEASE / "jobs", here, dirs_exist_ok=True)
    for name in ("861df3c6/jobs/exact.py", "8afae632/jobs/fsdp_bf16.py", "8afae632/jobs/job.json"):
        shutil.copy(RELEASES / name, here)
    with tarfile.open(RELEASE / "runs.tar.xz") as archive:
        archive.extractall(here)
    (records,) = here.glob("teson-runs/*/fingerprints.jsonl")
    records.write_text(records.read_text().replace("/tmp/teson-release", str(here)))
    for name, value in {**ENVIRONMENT, "GLOO_SOCKET_IFNAME": "lo", "TESON_PYTHON": PYTHON}.items():
        monkeypatch.setenv(name, str(value))


def test_train_version_4_resumes_on_a_gpu(case, monkeypatch):
    """The tolerance is for bf16 on another CPU."""
    for name, value in on_device.environment().items():
        monkeypatch.setenv(name, value)
    assert "resumed from step 3 " in teson(case, "train", "version4.toml").stderr
    folders = case.folder / "runs/version4", case.folder / "expected/version4"
    assert "\nversion = 4\n" in (folders[0] / "config.toml").read_text()
    ours, theirs = ([x["lanes"] for x in read_lines(each / "ledger.jsonl")] for each in folders)
    assert ours == theirs
    ours, theirs = ([x["loss"] for x in read_lines(each / "metrics.jsonl")] for each in folders)
    assert ours == pytest.approx(theirs, rel=2e-4)


@pytest.mark.forks("transformers")
def test_a_trainer_with_fsdp_keeps_its_bf16_activations(case):
    said = launch(case, "runs/fsdp_bf16", ["fsdp_bf16.py"], options=["--lanes=2"]).text()
    assert "resumed from step 2 " in said and "embeddings in torch.bfloat16" in said, said
    assert "torch.float32" not in said


def test_the_same_command_resumes_from_the_requested_save(case):
    said = teson(case, *ON_REQUEST).stderr
    assert f"resumed from step 5 ({MATCHES}" in said, said
    assert "differs" not in said and "not checked" not in said and "job.json" not in said, said
    expected = (case.folder / "expected/on_request.json").read_text()
    assert (case.folder / "result.json").read_text() == expected


def test_an_edit_of_a_recorded_input_is_named(case):
    (case.folder / "job.json").write_text('{"shift": 3}')
    said = teson(case, *ON_REQUEST, status=1).stderr
    assert "step 6 has other inputs" in said, said
    assert "job.json" in said and "exact.py" not in said and "resumed from step 5 " in said, said
