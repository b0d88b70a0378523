"""The choice of a checkpoint, kept files and the names of messages, without any job."""

import os
import re
import tempfile
from pathlib import Path

import pytest
from harness import SOURCE

from teson.common.kept_files import KeptFiles
from teson.torchrun import messages
from teson.torchrun.checkpoints import resume_arguments

pytestmark = pytest.mark.one_process


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write_in_order(*names):
    for age, name in enumerate(names, 1):
        Path(name).parent.mkdir(exist_ok=True)
        Path(name).write_text("x")
        os.utime(name, (age, age))


def chosen(resume, *saves, began_ns=0):
    """Each save is a path and whether it is complete, newest first."""
    records = [
        dict(save=-age, stage=0, paths=[os.path.realpath(path)], complete=is_complete, written=True)
        for age, (path, is_complete) in enumerate(saves)
    ]
    job = {"saves": records, "rejected": [], "run_began_ns": began_ns, "may_have_saved": True}
    return " ".join(resume_arguments(job | {"options": {"resume": resume}}).words) or None


def test_a_renamed_checkpoint_is_chosen_and_a_half_overwritten_one_is_not():
    write_in_order("best.pt", "last.pt", "latest/.metadata", "latest/0.distcp")
    assert chosen("{*.pt}", ("last.tmp", True), ("best.pt", True)) == "last.pt"
    assert chosen("{latest}", ("latest", False), ("latest", True)) is None


def test_a_save_that_no_step_has_followed_needs_all_its_files():
    saves = [("step_020/a", False), ("step_010/a", True)]
    write_in_order("step_010/a", "step_010/b", "step_020/a")
    assert chosen("--from {#step_*}", *saves) == "--from 10"
    write_in_order("step_020/b")
    assert chosen("--from {#step_*}", *saves) == "--from 20"


def test_a_recorded_checkpoint_goes_before_a_newer_one_of_another_run():
    write_in_order("step_1", "step_9")
    assert chosen("{step_*}", ("step_1", True)) == "step_1"


def test_an_undo_leaves_another_jobs_folder_in_a_shared_parent():
    kept = KeptFiles("kept")
    for name in ("all", "all/ours"):
        kept.note_created(os.path.abspath(name))
    write_in_order("all/index", "all/ours/a", "all/theirs/a")
    kept.restore(KeptFiles("aside"))
    assert os.listdir("all") == ["theirs"]


def test_files_from_before_the_run_are_not_chosen():
    write_in_order("step_9", "step_1")
    assert chosen("{step_*}", began_ns=1.5e9) == "step_1"
    assert chosen("{step_*}", began_ns=2.5e9) is None


@pytest.mark.parametrize("size", [10, 2 << 20])
@pytest.mark.parametrize("disk", [".", "/dev/shm"])
def test_a_save_is_undone_and_redone(size, disk):
    kept = KeptFiles("kept")
    aside = KeptFiles("aside")
    with tempfile.TemporaryDirectory(dir=os.path.realpath(disk)) as name:
        last = Path(name, "last")
        last.write_bytes(b"a" * size)
        for letter in (b"b", b"c"):
            kept.keep(last, is_truncated=True)
            last.write_bytes(letter * size)
        kept.note_created(f"{name}/new")
        Path(name, "new").write_text("d")
        assert sorted(os.listdir(name)) == ["last", "new"]
        kept.restore(aside)
        assert os.listdir(name) == ["last"] and last.read_bytes() == b"a" * size
        aside.restore(kept)
        kept.discard()
        assert last.read_bytes() == b"c" * size and Path(name, "new").read_text() == "d"


@pytest.mark.parametrize("name", ["NodeReport", "RankReport", "Order"])
def test_both_sides_declare_the_same_messages(name):
    header = (SOURCE / "teson/cluster/torchrun/messages.h").read_text()
    body = header.split(f"enum class {name} ")[1].split("};")[0]
    assert re.findall(r"(?m)^  (\w+),", body) == list(getattr(messages, name))
