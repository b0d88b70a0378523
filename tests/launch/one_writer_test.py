"""A follower's block does what it would do alone, and changes no real file. No worker runs here."""

import contextlib
import glob
import importlib
import os
import shutil
import subprocess
import tarfile
import tempfile
import threading
import zipfile
from pathlib import Path

import numpy
import pytest
from interpreter import PACKAGE

pytestmark = pytest.mark.one_process

EARLIER = {"log.txt": "old\n", "out/weights": "trained"}


def files():
    """Returns the real contents of the working folder."""
    found = sorted(Path().rglob("*"))
    return {str(path): path.is_file() and path.read_bytes() for path in found}


def start_afresh(folder):
    (folder / "out").mkdir(parents=True)
    os.chdir(folder)
    for name, text in EARLIER.items():
        Path(name).write_text(text)


def reads_back(who):
    Path("out/weights").write_text(who)
    with open("new.txt", "x") as file:
        file.write(who)
    return Path("out/weights").read_text() == who, os.path.getsize("new.txt") == len(who), file.name


def appends(_):
    for name in ("log.txt", "new.txt"):
        with open(name, "a") as file:
            file.write("new\n")
    return Path("log.txt").read_text()


def renames_a_folder(who):
    os.makedirs("out/step.tmp/sub")
    Path("out/step.tmp/sub/a").write_text(who)
    os.rename("out/step.tmp", "out/step")
    listed = sorted(glob.glob("out/**", recursive=True)), sorted(os.listdir("out"))
    return listed, Path("out/step/sub/a").read_text() == who, os.path.exists("out/step.tmp")


def renames_a_temporary_file(who):
    for folder in ("out", None):
        with tempfile.NamedTemporaryFile("w", dir=folder, delete=False) as file:
            file.write(who)
        shutil.move(file.name, f"out/from_{folder}")
    return sorted(os.listdir("out")), Path("out/from_None").read_text() == who


def renames_an_earlier_file(_):
    os.replace("out/weights", "weights")
    return Path("weights").read_text(), os.listdir("out")


def clears_a_folder(who):
    shutil.rmtree("out")
    was_there = os.path.exists("out")
    os.mkdir("out")
    Path("out/done").touch()
    Path("out/scratch").write_text(who)
    os.remove("out/scratch")
    return was_there, list(os.walk("out"))


def copies_and_links(who):
    os.mkdir("a")
    Path("a/file").write_text(who)
    os.chmod("a/file", 0o600)
    os.symlink("file", "a/link")
    shutil.copytree("a", "b", symlinks=True)
    os.symlink("b", "latest")
    os.link("b/file", "hard")
    texts = {Path(name).read_text() for name in ("latest/link", "hard")}
    return texts == {who}, os.readlink("b/link"), os.stat("b/file").st_mode


def updates_in_place(_):
    with open("out/weights", "r+") as file:
        file.write("T")
    os.truncate("out/weights", 5)
    descriptor = os.open("log.txt", os.O_WRONLY | os.O_TRUNC)
    os.close(descriptor)
    return Path("out/weights").read_text(), Path("log.txt").read_text()


def uses_libraries(who):
    numpy.save("array.npy", [len(who)])
    with zipfile.ZipFile("a.zip", "w") as archive:
        archive.write("array.npy")
    with tarfile.open("a.tar", "w") as archive:
        archive.add("a.zip")
    with tarfile.open("a.tar") as archive:
        return archive.getnames(), numpy.load("array.npy")[0] == len(who)


def gives_a_program_a_temporary_file(who):
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "input").write_text(who)
        return subprocess.check_output(["cat", f"{folder}/input"], text=True) == who


def saves_in_a_thread(who):
    thread = threading.Thread(target=Path("new.txt").write_text, args=[who])
    thread.start()
    thread.join()
    return Path("new.txt").read_text() == who


BLOCKS = [
    *(reads_back, appends, renames_a_folder, renames_a_temporary_file, renames_an_earlier_file),
    *(clears_a_folder, copies_and_links, updates_in_place, uses_libraries, saves_in_a_thread),
    gives_a_program_a_temporary_file,
]


class Worker:
    """A worker's writer, with shorter names."""

    def __init__(self, module, run_dir):
        self.warnings = []
        self.writer = module.Writer(str(run_dir), self.warnings.append, workers=2)
        self.writer.listen()
        self.timing = module.Timing

    def following(self, timing="TOGETHER"):
        return self.writer.following(self.timing[timing])

    @contextlib.contextmanager
    def leading(self):
        self.writer.set_leads(True)
        interception = importlib.import_module("teson.launch.files.interception")
        with interception.intercepting(self.writer.open_file):
            with self.writer.leading(self.timing.TOGETHER, is_repeated=True):
                yield

    def run_round(self, leads):
        with self.writer.in_round(1):
            self.writer.set_leads(leads)


@pytest.fixture
def workers(monkeypatch, tmp_path):
    """Enters a folder with the EARLIER files, and returns a main process and a follower."""
    monkeypatch.syspath_prepend(PACKAGE)
    monkeypatch.chdir(tmp_path)
    module = importlib.import_module("teson.launch.files.one_writer.writer")
    monkeypatch.setattr("teson.launch.files.one_writer.diversion._FOLDER_WAIT_SECONDS_MAX", 0)
    module.file_events.listen(lambda _: None)  # The first listener installs the audit hook.
    monkeypatch.setattr(module.file_events, "_listeners", [(lambda _: None, False)])
    for folder in ("run", "tmp"):
        (tmp_path / folder).mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "tmp"))
    for name in ("mkdtemp", "_mkstemp_inner"):
        monkeypatch.setattr(tempfile, name, getattr(tempfile, name))
    module.adapt_tempfile()
    main, follower = (Worker(module, tmp_path / "run") for _ in range(2))
    monkeypatch.setattr(module, "current", follower.writer)
    start_afresh(tmp_path / "work")
    return main, follower


@pytest.mark.parametrize("block", BLOCKS)
@pytest.mark.parametrize("order", ["follower first", "main first", "follower waits"])
def test_a_follower_sees_its_own_changes_and_makes_none(workers, tmp_path, block, order):
    main, follower = workers
    start_afresh(tmp_path / "plain")
    expected = block("main")
    os.chdir(tmp_path / "work")
    if order != "follower first":
        with main.leading():
            assert block("main") == expected

    before = files()
    with follower.following("AFTER_MAIN" if order == "follower waits" else "TOGETHER"):
        assert block("a follower") == expected
    follower.run_round(leads=False)
    assert files() == before
    assert not os.listdir(tmp_path / "tmp") and not list(tmp_path.glob("run/undo/write-*"))


@pytest.mark.parametrize(
    "block",
    [
        reads_back,
        appends,
        renames_a_folder,
        copies_and_links,
        renames_an_earlier_file,
        clears_a_folder,
    ],
)
@pytest.mark.parametrize("main_has_finished", [False, True])
def test_a_new_leader_lands_only_what_the_last_one_has_not(
    workers, tmp_path, block, main_has_finished
):
    main, follower = workers
    start_afresh(tmp_path / "plain")
    block("main" if main_has_finished else "a follower")
    expected = files()
    os.chdir(tmp_path / "work")
    with follower.following():
        block("a follower")
    if main_has_finished:
        with main.leading():
            block("main")
    follower.run_round(leads=True)
    assert files() == expected and not follower.warnings


@pytest.mark.parametrize("size", [1, 2 << 20])
def test_a_follower_sees_the_files_from_before_the_main_process_has_changed_them(workers, size):
    def look():
        contents = Path("out/weights").read_text(), Path("log.txt").read_text()
        return contents, sorted(glob.glob("**", recursive=True))

    main, follower = workers
    Path("log.txt").write_text("x" * size)
    Path("out/weights").write_text("w" * size)
    expected = look()
    for change in (reads_back, appends, renames_a_folder, clears_a_folder):
        with main.leading():
            change("main")
        with follower.following():
            assert look() == expected, change


def test_a_worker_that_catches_up_lands_nothing(workers):
    _, follower = workers
    before = files()
    with follower.following("OUT_OF_STEP"):
        reads_back("a follower")
    follower.run_round(leads=True)
    assert files() == before


@pytest.mark.parametrize("size", [3, 2 << 20])
def test_only_the_files_that_were_open_at_a_death_are_taken_back(workers, size):
    main, follower = workers
    Path("out/weights").write_bytes(b"w" * size)
    with main.leading():
        Path("complete.txt").write_text("complete")
        open("collected.txt", "w").write("complete")  # noqa: SIM115
        with open("out/weights", "w"), open("new.txt", "w"):
            follower.run_round(leads=True)
    assert Path("out/weights").read_bytes() == b"w" * size
    assert sorted(os.listdir()) == ["collected.txt", "complete.txt", "log.txt", "out"]
    assert len(follower.warnings) == 2


def test_a_file_that_is_saved_in_an_exceptions_handler_is_not_taken_back(workers):
    main, follower = workers
    with pytest.raises(KeyError), main.leading():
        try:
            with open("out/weights", "w") as file:
                file.write({}["missing"])
        except KeyError:
            Path("emergency.txt").write_text("complete")
            raise
    follower.run_round(leads=True)
    assert Path("out/weights").read_text() == "trained"
    assert Path("emergency.txt").read_text() == "complete"


def test_a_log_that_stays_open_gets_the_lines_of_each_leader(workers):
    _, follower = workers
    with follower.following():
        os.mkdir("own")
        logs = [open(name, "w") for name in ("log.txt", "own/log.txt")]  # noqa: SIM115
        os.mkdir("later")
    follower.run_round(leads=False)
    with follower.following():
        for log in logs:
            log.write("as a follower\n")
    follower.run_round(leads=False)
    assert sorted(os.listdir()) == ["log.txt", "out"]

    follower.run_round(leads=True)
    for log in logs:
        with log:
            log.write("as the leader\n")
    Path("later/file").touch()
    assert Path("log.txt").read_text() == "old\nas the leader\n"
    assert Path("own/log.txt").read_text() == "as the leader\n"


def test_an_open_log_gets_the_line_that_its_main_process_has_died_in(workers):
    _, follower = workers
    with follower.following():
        log = open("log.txt", "a")  # noqa: SIM115
    follower.run_round(leads=False)
    with follower.following():
        log.write("new\n")
    follower.run_round(leads=True)
    log.close()
    assert Path("log.txt").read_text() == "old\nnew\n"


def test_other_code_than_the_block_writes_real_files(workers, monkeypatch):
    _, follower = workers
    monkeypatch.setenv("TRITON_CACHE_DIR", os.path.abspath("cache"))
    go = threading.Event()
    thread = threading.Thread(target=lambda: go.wait() and Path("thread.txt").touch())
    thread.start()
    with follower.following():
        go.set()
        thread.join()
        os.makedirs("cache/kernel")
        with follower.writer.in_round(1):
            Path("item.txt").touch()
        Path("block.txt").touch()
    Path("afterwards.txt").touch()
    made = files().keys() - EARLIER.keys() - {"out"}
    assert made == {"thread.txt", "cache", "cache/kernel", "item.txt", "afterwards.txt"}


def test_a_file_that_is_too_large_for_a_private_copy_is_not_read_back(workers):
    _, follower = workers
    before = files()
    with follower.following():
        follower.writer.write_privately("big", lambda path: Path(path).write_text("x"), 1 << 60)
        shutil.copy("big", "best")
        with pytest.raises(Exception, match="Set TMPDIR to a larger disk"):
            follower.writer.file_to_read("best")
    lost = []
    follower.writer.on_lost_write = lost.append
    follower.run_round(leads=True)
    assert files() == before and list(map(os.path.basename, lost)) == ["best", "big"]
