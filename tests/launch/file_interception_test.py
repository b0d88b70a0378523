"""What replays, repeated blocks and trials may do to files. No worker runs here."""

import builtins
import importlib
import io
import logging
import os
import pathlib
import shutil
import tempfile
import types

import numpy
import pytest
from interpreter import PACKAGE
from launching import plain

pytestmark = pytest.mark.one_process

PATCHED = {
    builtins: "open",
    io: "open",
    os: "open remove unlink rmdir mkdir link symlink rename replace truncate",
    shutil: "rmtree",
}
EARLIER = {"log.txt": "old\n", "out/weights": "trained"}


def functions():
    return {(each, name): getattr(each, name) for each in PATCHED for name in PATCHED[each].split()}


def files():
    found = (path for path in pathlib.Path().rglob("*") if path.is_file())
    return {str(path): io.FileIO(path).read().decode() for path in found}  # not a private copy


@pytest.fixture
def runtime(monkeypatch, tmp_path):
    """Enters a folder with the EARLIER files, and returns a function that imports a module."""
    monkeypatch.syspath_prepend(PACKAGE)
    (tmp_path / "work/out").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "work")
    for name, text in EARLIER.items():
        pathlib.Path(name).write_text(text)
    return lambda name: importlib.import_module(f"teson.launch.files.{name}")


@pytest.fixture
def replay(runtime, monkeypatch, tmp_path):
    """Makes this process a replay for the length of a test, whose code stands for the script."""
    read_only = runtime("read_only")
    monkeypatch.setattr(runtime("landlock"), "version", lambda: 0)  # It would bind pytest for good.
    monkeypatch.setattr(tempfile, "tempdir", tempfile.tempdir)
    monkeypatch.setenv("TMPDIR", tempfile.gettempdir())
    monkeypatch.setattr(read_only.UnsharedPaths, "writable", lambda _: {"/proc"})
    with read_only._for_life:
        read_only.protect_from_replay(str(tmp_path / "run"))
        yield


@pytest.mark.parametrize("is_main", [True, False])
def test_a_log_from_a_guarded_block_stays_diverted_in_a_replay(runtime, replay, is_main):
    with runtime("repeats").sparing(lambda _: not is_main, is_guarded=True):
        log = open("log.txt", "w")
    with log:
        log.write("new\n")
    assert files() == EARLIER


def test_a_guarded_block_removes_no_folder_in_a_replay(runtime, replay):
    with runtime("repeats").sparing(lambda _: False, is_guarded=True):
        shutil.rmtree("out")
    assert files() == EARLIER


def change_everything():
    pathlib.Path("log.txt").write_text("new\n")
    os.rename("log.txt", "moved.txt")
    os.remove("out/weights")
    shutil.rmtree("out")


def test_a_replay_changes_no_earlier_file(replay):
    change_everything()
    os.truncate("log.txt", 0)
    os.close(os.open("log.txt", os.O_WRONLY | os.O_TRUNC))
    assert files() == EARLIER


def test_a_replay_changes_no_earlier_file_through_a_library(replay):
    logging.FileHandler("log.txt", "w").close()
    assert files() == EARLIER

    numpy.save("array.npy", [2.0])
    assert numpy.load("array.npy").tolist() == [2.0]
    assert files() == EARLIER


def test_a_repeated_block_changes_only_what_is_not_spared(runtime):
    before = functions()
    with runtime("repeats").sparing(lambda path: not path.endswith("new.txt"), is_guarded=False):
        change_everything()
        os.mkdir("folder")
        pathlib.Path("new.txt").write_text("new")
    assert files() == EARLIER | {"new.txt": "new"}
    assert not os.path.exists("folder")
    assert functions() == before


def test_a_spared_log_appends_to_the_real_file_after_the_block(runtime):
    with runtime("repeats").sparing(os.path.exists, is_guarded=False):
        log = open(pathlib.Path("log.txt"), "w")
        log.write("repeated\n")
    with log:
        log.write("new\n")
    assert files()["log.txt"] == "old\nnew\n"


def test_a_trial_loses_only_its_appends(runtime):
    before = functions()
    with runtime("open_logs").without_logs([]):
        with open("log.txt", "a") as log:
            log.write("new\n")
        os.rename("out/weights", "weights")
    assert files() == {"log.txt": "old\n", "weights": "trained"}
    assert functions() == before


def test_a_log_moves_to_its_end_unless_the_script_seeks_in_it(runtime):
    logs = runtime("open_logs").OpenLogs()
    with open("a.txt", "w") as following, open("b.txt", "w") as seeking:
        logs.add([following, seeking])
        seeking.seek(0)
        for name in ("a.txt", "b.txt"):
            pathlib.Path(name).write_text("leader\n")
        assert logs.align() == []
        assert (following.tell(), seeking.tell()) == (7, 0)


def test_a_listener_does_not_keep_the_scripts_files_from_being_flushed(case):
    (case.folder / "a.py").write_text(
        "from teson.common.file_events import listen\n"
        "log = open('log', 'w')\n"
        "log.write('x')\n"
        "listen(lambda event: None)\n"
    )
    plain(case, ["a.py"])
    assert (case.folder / "log").read_text() == "x"


def test_the_first_version_of_landlock_counts_as_none(runtime, monkeypatch):
    """That version denies renames between writable folders, with which Triton fills its cache."""
    landlock = runtime("landlock")
    for reported, expected in ((-1, 0), (1, 0), (2, 2), (6, 6)):
        libc = types.SimpleNamespace(syscall=lambda *_, reported=reported: reported)
        monkeypatch.setattr(landlock, "_libc", libc)
        assert landlock.version.__wrapped__() == expected
