"""Which changes between two sessions a node finds, without any job."""

import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from teson.torchrun.messages import Accessed
from teson.torchrun.node.inputs import InputRecorder

pytestmark = pytest.mark.one_process


@pytest.fixture
def session(tmp_path, monkeypatch):
    """Returns the changes that a session finds, which then reads these files and completes."""
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text("job_id = environ['SLURM_JOB_ID']; seed = environ['SEED']; home")
    Path("prepare.py").write_text("environ['CORPUS']")
    monkeypatch.setenv("CORPUS", "web")
    recorded = {}
    controller = SimpleNamespace(send=lambda sent: recorded.update({sent.name: sent.digest}))

    def run(*reads):
        recorder = InputRecorder(controller)
        past = {"inputs": dict(recorded), "saves": [], "was_completed": True}
        changes = recorder.compare(past, ["train.py"])
        recorder.begin(["train.py"])
        for name in reads:
            recorder.on_access(Accessed(os.path.abspath(name), is_changed=False))
        return changes

    run("prepare.py")
    return run


def test_another_batch_job_changes_nothing(session, monkeypatch):
    for job in "123":
        for name in ("SLURM_JOB_ID", "JOB_ID", "HOME"):
            monkeypatch.setenv(name, job)
        Path("train.py").touch()
        assert session() == []


def test_each_change_counts_once(session, monkeypatch):
    monkeypatch.setenv("SEED", "1")
    Path("prepare.py").write_text("environ['CORPUS'].strip()")
    assert session() == ["$SEED", "prepare.py"]
    assert session() == []
    Path("prepare.py").unlink()
    assert "prepare.py is gone" in session()
    assert session() == []
