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
    settings = "job_id = environ['SLURM_JOB_ID']; seed = environ['SEED']; home"
    Path("train.py").write_text(f"{settings} LORA_RANK NODE_RANK EOS_TOKEN HF_TOKEN")
    Path("prepare.py").write_text("environ['CORPUS']")
    monkeypatch.setenv("CORPUS", "web")
    recorded = {}
    controller = SimpleNamespace(send=lambda sent: recorded.update({sent.name: sent.digest}))

    def run(*reads, writes=(), ranks="1 x 2", saves=(), was_completed=True):
        recorder = InputRecorder(controller)
        saves = [{"name": str(each), "paths": [str(each)]} for each in saves]
        past = {"inputs": dict(recorded), "saves": saves, "was_completed": was_completed}
        changes = recorder.compare(past, ["train.py"], ranks)
        recorder.begin(["train.py"], ranks, "run")
        for name in reads:
            recorder.on_access(Accessed(os.path.abspath(name), is_changed=False))
        for name in writes:
            recorder.on_access(Accessed(os.path.abspath(name), is_changed=True))
        recorder.finish()
        return changes

    run("prepare.py")
    return run


def test_another_batch_job_changes_nothing(session, monkeypatch):
    for job in "123":
        for name in ("SLURM_JOB_ID", "JOB_ID", "HOME", "NODE_RANK", "HF_TOKEN"):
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


@pytest.mark.parametrize("name", ["LORA_RANK", "EOS_TOKEN", "ACCELERATE_MIXED_PRECISION"])
def test_a_setting_counts_whatever_its_name_ends_with(session, monkeypatch, name):
    monkeypatch.setenv(name, "8")
    assert session() == [f"${name}"]


def test_the_size_counts_only_after_a_completed_run(session):
    assert session(ranks="2 x 2") == ["the number of ranks"]
    assert session(ranks="3 x 2", was_completed=False) == []


@pytest.mark.parametrize("size", [10, 5_000_000])
def test_a_result_may_be_copied_or_grow_but_not_be_overwritten(session, size):
    (result := Path("result")).write_bytes(b"a" * size)
    session(writes=[result])
    result.write_bytes(b"a" * size + b"one more line")
    assert session() == []
    result.write_bytes(b"b" * size)
    assert session(was_completed=False) == []
    assert session() == ["result"]


def test_outside_the_working_directory_only_the_output_folder_counts(session, tmp_path_factory):
    cache, model = (tmp_path_factory.mktemp(name) / "file" for name in ("cache", "out"))
    for text in "ab":
        for path in (cache, model):
            path.write_text(text)
        changes = session(writes=[cache, model], saves=[model.with_name("last.pt")])
    assert changes == [str(model)]


def test_a_config_that_the_script_writes_back_is_compared(session):
    (config := Path("train.yaml")).write_text("steps: 20\n")
    for _ in range(2):
        assert session(config, writes=[config]) == []
    config.write_text("steps: 20\nrate: 2\n")
    assert session(config, writes=[config]) == ["train.yaml"]


def test_few_files_of_a_large_folder_are_examined(session, monkeypatch):
    Path("images").mkdir()
    for number in range(1000):
        Path(f"images/{number}").touch()
    examined = []
    plain = Path.stat
    monkeypatch.setattr(Path, "stat", lambda path, **k: examined.append(path) or plain(path, **k))
    session("images")
    assert 0 < sum(path.parent.name == "images" for path in examined) <= 16
    Path("images/1000").touch()
    assert session() == ["images"]


def test_a_broken_link_does_not_hide_its_folder(session):
    Path("data").mkdir()
    Path("data/latest").symlink_to("nowhere")
    session("data")
    assert session() == []
    Path("data/shard").touch()
    assert session() == ["data"]


def test_an_installed_package_counts_by_its_version_or_its_files(session, monkeypatch):
    for name in ("Library-1.0.dist-info/RECORD", "own-1.0.dist-info/direct_url.json", "own/a.py"):
        Path("site-packages", name).parent.mkdir(parents=True)
        Path("site-packages", name).write_text("environ['RATE']")
    Path("site-packages/library").mkdir()
    session("site-packages/library", "site-packages/own/a.py")
    monkeypatch.setenv("RATE", "2")
    Path("site-packages/unused-1.0.dist-info").mkdir()
    assert session() == []
    Path("site-packages/Library-1.0.dist-info").rename("site-packages/Library-1.1.dist-info")
    Path("site-packages/own/a.py").write_text("environ['SEED']")
    assert session(was_completed=False) == []
    assert session() == ["site-packages/library", "site-packages/own/a.py"]


def test_the_run_folder_is_no_input(session):
    Path("run").mkdir()
    session("run")
    Path("run/metrics.jsonl").touch()
    assert session() == []
