"""The choice of a checkpoint, kept files and the names of messages, without any job."""

import os
import re
import tempfile
from collections import UserDict
from pathlib import Path

import pytest
from harness import SOURCE

from teson.common.kept_files import KeptFiles
from teson.torchrun import messages
from teson.torchrun.checkpoints import resume_arguments
from teson.torchrun.launchers import _as_a_shell_reads
from teson.torchrun.sampling import leaves

pytestmark = pytest.mark.one_process


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write_in_order(*names):
    for age, name in enumerate(names, 1):
        Path(name).parent.mkdir(exist_ok=True)
        Path(name).write_text("x")
        os.utime(name, (age, age))


def chosen(resume, *saves, began_ns=0, content=2):
    """Each save is a path and whether it is complete, newest first."""
    records = [
        dict(save=-age, stage=0, paths=[os.path.realpath(path)], complete=is_complete, written=True)
        for age, (path, is_complete) in enumerate(saves)
    ]
    records = [each | {"content": content} for each in records]
    past = {"saves": records, "rejected": [], "run_began_ns": began_ns, "may_have_saved": True}
    return " ".join(resume_arguments(resume, past, Path("copies")).words) or None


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


def test_another_program_may_have_written_the_state_that_was_exported_last():
    write_in_order("step_1", "metrics", "step_2")
    saves = [("metrics", True), ("step_1", True)]
    assert chosen("{step_*}", *saves) == "step_1", "the recorded file may hold that state"
    Path("metrics").write_text("")
    assert chosen("{step_*}", *saves) == "step_2"
    assert chosen("{step_*}", *saves, content=1) == "step_1", "only weights were exported"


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
    header = (SOURCE / "teson/torchrun/messages.h").read_text()
    body = header.split(f"enum class {name} ")[1].split("};")[0]
    kinds = [each.kind for each in getattr(messages, name).__subclasses__()]
    assert re.findall(r"(?m)^  (\w+),", body) == kinds


def test_a_checkpoint_is_filled_into_a_copy_of_a_configuration_file():
    write_in_order("step_7")
    Path("resume.json").write_text('{"load": "${checkpoint}", "cost": "$$"}')
    assert chosen("--config={step_*>resume.json}") == "--config=copies/resume.json"
    assert Path("copies/resume.json").read_text() == '{"load": "step_7", "cost": "$$"}'
    with pytest.raises(ValueError, match="'step_7' that holds"):
        chosen("{nothing_yet_*>step_7}")


def test_deepspeeds_environment_file_is_read_as_by_a_shell():
    lines = {"IFNAME": '"eth0"', "PATH": "/opt:$PATH", "WORDS": "a b", "BOTH": "$IFNAME,ib0"}
    found = _as_a_shell_reads(lines, {"PATH": "/bin"})
    assert found == {"IFNAME": "eth0", "PATH": "/opt:/bin", "WORDS": "a b", "BOTH": "eth0,ib0"}
    assert _as_a_shell_reads({"FLAGS": '"-O2 -g"  # why'}, {}) == {"FLAGS": "-O2 -g"}


def test_a_mapping_that_iterates_over_its_rows_is_read_by_its_keys():
    class TensorDict(UserDict):
        def __iter__(self):
            return iter([TensorDict()])

        def keys(self):
            return self.data.keys()

    assert list(leaves(TensorDict(b=2, a=1))) == [1, 2]
