"""Runs of 0.4.0 (8afae632) resume: from a state of format 3, a snapshot, and backed-up files."""

import shutil
import tarfile

import pytest
from interpreter import PYTHON, needs, needs_python
from launching import ENVIRONMENT, launch, start
from released_runs import RELEASES, teson
from torchrunning import MATCHES

pytestmark = [pytest.mark.slow, pytest.mark.forks("torch")]

RELEASE = RELEASES / "8afae632"
TORCHRUN = ["torchrun", "--set=cluster.heartbeat_ms=1000", "--nproc-per-node=2", "--max-restarts=0"]
CENSUS = ["census.py", "job.json"]


@pytest.fixture(autouse=True)
def unpack(case, monkeypatch):
    needs_python()
    here = case.folder.resolve()
    shutil.copytree(RELEASE / "jobs", here, dirs_exist_ok=True)
    shutil.copy(RELEASES / "861df3c6/jobs/exact.py", here)
    with tarfile.open(RELEASE / "runs.tar.xz") as archive:
        archive.extraction_filter = lambda member, _: member  # kept/ has absolute links
        for member in archive:
            member.name = member.name.replace("/tmp/teson-release", str(here))  # in kept/
            member.linkname = member.linkname.replace("/tmp/teson-release", str(here))
            archive.extract(member, here)
    for path in [*here.glob("runs/*/fingerprints.jsonl"), *here.glob("runs/*/snapshots/*/rank-*")]:
        path.write_text(path.read_text().replace("/tmp/teson-release", str(here)))
    for name, value in {**ENVIRONMENT, "GLOO_SOCKET_IFNAME": "lo", "TESON_PYTHON": PYTHON}.items():
        monkeypatch.setenv(name, str(value))


def assert_checked_and_right(case, script, said):
    assert "differs" not in said and "not checked" not in said, said
    expected = (case.folder / f"expected/{script}.json").read_text()
    assert (case.folder / "result.json").read_text() == expected


def test_undeclared_state_is_restored(case):
    said = launch(case, "runs/census", CENSUS, replicas=2).text()
    assert "resumed from step 6 " in said
    assert_checked_and_right(case, "census", said)


def test_stored_settings_are_compared(case):
    (case.folder / "job.json").write_text('{"shift": 3}')
    run = start(case, "runs/census", CENSUS).wait()
    assert run.status and "shift" in run.text() and "--accept-changes" in run.text(), run.text()


@pytest.mark.cold
def test_the_same_command_resumes_from_the_snapshot(case):
    needs("transformers")
    said = teson(case, *TORCHRUN, "--snapshots=0", "snapshot.py").stderr
    assert f"resumed from step 12 ({MATCHES}" in said and "from a snapshot" in said, said
    assert_checked_and_right(case, "snapshot", said)


def test_the_same_command_puts_back_the_checkpoint_that_a_save_had_deleted(case):
    assert not (case.folder / "in_place-out/state.pt").exists()
    said = teson(case, *TORCHRUN, "in_place.py").stderr
    assert f"resumed from step 4 ({MATCHES}" in said, said
    assert_checked_and_right(case, "in_place", said)


def test_a_trainer_with_fsdp_goes_on_with_bf16_activations(case):
    needs("transformers")
    with tarfile.open(RELEASE / "fsdp_run.tar.xz") as archive:
        archive.extractall(case.folder)
    # The second resume reads a checkpoint of this release.
    for step, option in ((2, "--steps=4"), (4, "--shards=2")):
        said = launch(
            case, "runs/fsdp_bf16", ["fsdp_bf16.py"], options=["--lanes=2", option]
        ).text()
        assert f"resumed from step {step} " in said and "embeddings in torch.bfloat16" in said, said
        assert "torch.float32" not in said
