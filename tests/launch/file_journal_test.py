"""After any failure, a script's logs, archives, databases and large files are plain Python's."""

import contextlib
import importlib
import json
import os
import shutil
import sqlite3
import types
import zipfile
from pathlib import Path

import pytest
from interpreter import PACKAGE, needs
from launching import WAITING, launch, plain

from teson.common.journal.connections import Connection
from teson.launch.integrations.sqlite import _Connection

pytestmark = pytest.mark.forks("torch")

LOOP = """
import glob, gzip, json, os, sqlite3, subprocess, sys, time, zipfile, torch, teson
job, model = teson.join(), torch.nn.Linear(2, 1)
model.register_buffer("filler", torch.zeros(500_000))
torch.nn.init.ones_(model.weight), torch.nn.init.ones_(model.bias)
optimizer = torch.optim.SGD(model.parameters(), 1)
job.keep(model=model, optimizer=optimizer)
rank = int(os.environ.get("RANK", 0))
def train():
    job.accumulate(lambda x: model(torch.ones(2) * x).sum().backward(), [1, 2, 0, 0])
    optimizer.step(), optimizer.zero_grad()
def die_if(is_due, name="died"):
    if is_due and "die" in sys.argv and not os.path.exists(name):
        os.mknod(name)
        os.kill(os.getpid(), 9)
"""
RECORDS = """
database = sqlite3.connect("steps.db")
if rank == 0:
    log = open("log.csv", "w")
    print("step", file=log)
    database.execute("pragma journal_mode = wal")
    database.execute("drop table if exists steps")
    database.execute("create table steps (step primary key)")
    database.execute("insert into steps values (0)")
    database.commit()
def record():
    with open("once.txt", "a") as file:
        print(step, file=file)
    die_if(step == 8, "died_in_once")
for step in job.steps(range(1, 11)):
    train()
    if step == 5:
        model.load_state_dict(torch.load("best.pt"))
    if rank == 0:
        print(step, file=log, flush=step % 2 == 0)
        database.execute("insert into steps values (?)", [step])
        if step % 2 == 0:
            database.commit()
        subprocess.run(f"echo {step} >> child.txt", shell=True)
        with zipfile.ZipFile("samples.zip", "a") as archive:
            archive.writestr(str(step), "text")
        if step in (2, 6):
            torch.save(model.state_dict(), "best.pt")
        torch.save(model.state_dict(), f"model-{step}.pt")
        if step > 1:
            os.remove(f"model-{step - 1}.pt")
        die_if(step == 6)
    job.once(record)
if rank == 0:
    with open("result.txt", "a") as file:
        print(model.weight.tolist(), file=file)
    die_if(True, "died_at_end")
"""
PREDICTIONS = """
for step in job.steps(range(3)):
    train()
is_late = job.once(os.getpid) != os.getpid()
while is_late and not os.path.exists("begun"):
    time.sleep(0.1)
with open("predictions.jsonl", "w") as file:
    for row in range(10_000):
        print(row, file=file)
        if not is_late and row == 3000 and not os.path.exists("begun"):
            os.mknod("begun")
            while not os.path.exists("joined"):
                time.sleep(0.1)
            die_if(True)
        if is_late and not os.path.exists("joined"):
            os.mknod("joined")
"""
# Each file's length depends on its writer, and the workers take turns within each write.
OVERWRITES = """
pid = os.getpid()
name = "rows.txt" if rank == 0 else None
class Slow:
    def __reduce__(self):
        time.sleep(0.1)
        return str, (f"{pid} " * (pid % 97 + 9000),)
def is_whole(text):
    return text.split() == text.split()[:1] * (int(text.split()[0]) % 97 + 9000)
for step in job.steps(range(4)):
    train()
    time.sleep(0.05 * (step % 2) * (pid % 4))
    with open(name, "w") as file:
        for row in range(pid % 97 + 9000):
            print(pid, file=file)
            time.sleep(0.02 * (row % 2000 == 0))
    assert is_whole(open(name).read())
    for target in ("best.pt", "last.pt"):
        torch.save([target, Slow()], "saving.tmp")
        os.replace("saving.tmp", target)
        assert torch.load(target, weights_only=False)[0] == target
    torch.save([model.state_dict(), Slow()], "model.pt")
    assert is_whole(torch.load("model.pt", weights_only=False)[1])
    torch.save(step, f"own-{pid}.pt")
    assert torch.load(f"own-{pid}.pt") == step
with open("table.csv", "w") as file:
    print("header", file=file)
with open("table.csv", "a") as file:
    print("row", file=file)
"""
UNANNOUNCED = """
import numpy, shelve
sums = numpy.memmap("sums.bin", "u1", "w+", shape=2)
if rank == 0:
    log = os.open("log.txt", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
for step in job.steps(range(1, 8)):
    train()
    if rank == 0:
        sums[step % 2] += step
        os.write(log, b"%d" % step)
        with shelve.open("shelf") as shelf:
            shelf["count"] = shelf.get("count", 0) + 1
    die_if(step == 6)
print("count", job.once(lambda: shelve.open("shelf")["count"]))
"""
EXPORTS = """
import pyarrow.csv, pyarrow.feather
for step in job.steps(range(1, 11)):
    train()
    if rank == 0 and step in (2, 10):
        torch.export.save(torch.export.export(model, (torch.ones(2),)), "exported.pt2")
        pyarrow.csv.write_csv(pyarrow.table({"step": [step]}), "table.csv")
        pyarrow.feather.write_feather(pyarrow.table({"step": [step]}), dest="table.feather")
"""


def records_in(folder):
    with contextlib.closing(sqlite3.connect(folder / "steps.db")) as database:
        rows = [step for (step,) in database.execute("select * from steps")]
    with zipfile.ZipFile(folder / "samples.zip") as archive:
        entries = archive.namelist()
    names = ("log.csv", "child.txt", "once.txt", "result.txt")
    texts = [(folder / name).read_text() for name in names]
    return rows, entries, texts, sorted(each.name for each in folder.glob("*.pt"))


def expect_plain_records(case, run):
    """Step 5 loads the weights of step 2, so seven updates of 3 remain."""
    steps = "".join(f"{step}\n" for step in range(1, 11))
    texts = [f"step\n{steps}", steps, steps, "[[-20.0, -20.0]]\n"]
    expected = list(range(11)), steps.split(), texts, ["best.pt", "model-10.pt"]
    assert records_in(case.folder) == expected, run.text()


@pytest.mark.slow
def test_a_rollback_takes_back_logs_archives_databases_and_large_files(case):
    (case.folder / "a.py").write_text(LOOP + RECORDS)
    run = launch(case, "run", ["a.py", "die"], sets=["checkpoint.every=3"])
    assert len(run.summary()["failures"]) == 3, run.text()
    expect_plain_records(case, run)
    assert (
        len(list(run.folder.glob("undo/*/"))) <= len(list(run.folder.glob("checkpoints/inc*"))) + 1
    )


@pytest.mark.slow
def test_a_successor_takes_back_the_block_that_its_leader_has_died_in(case):
    (case.folder / "a.py").write_text(LOOP + RECORDS)
    run = launch(case, "run", ["a.py", "die"], replicas=4, sets=["cluster.min_replicas=4"])
    assert run.text().count(": SIGKILL") == 3 and "may be damaged" not in run.text(), run.text()
    expect_plain_records(case, run)


@pytest.mark.slow
def test_a_table_that_is_dropped_at_the_start_keeps_its_rows_across_a_stop(case):
    (case.folder / "a.py").write_text(LOOP + RECORDS)
    launch(case, "run", ["a.py"], options=["--steps=5"])
    expect_plain_records(case, launch(case, "run", ["a.py"]))


@pytest.mark.soak
def test_plain_python_leaves_the_expected_records(case):
    (case.folder / "a.py").write_text(LOOP + RECORDS)
    text = plain(case, ["a.py"])
    expect_plain_records(case, types.SimpleNamespace(text=lambda: text))


@pytest.mark.slow
def test_a_death_in_any_write_without_a_guard_fails_the_run(case):
    (case.folder / "a.py").write_text(LOOP + PREDICTIONS)
    run = launch(case, "run", ["a.py", "die"], status=1, replicas=2, sets=WAITING)
    assert "['predictions.jsonl'], which may be damaged" in run.text(), run.text()


@pytest.mark.parametrize(
    "layout",
    [
        pytest.param(dict(replicas=2, sets=WAITING), marks=pytest.mark.slow),
        pytest.param(
            dict(replicas=2, sets=WAITING, options=["--shards=2"]), marks=pytest.mark.soak
        ),
    ],
)
def test_a_file_that_all_workers_write_has_one_writer(case, layout):
    (case.folder / "a.py").write_text(LOOP + OVERWRITES)
    run = launch(case, "run", ["a.py"], **layout)
    assert not run.summary()["failures"] and "damaged" not in run.text(), run.text()
    assert (case.folder / "table.csv").read_text() == "header\nrow\n"
    assert not (case.folder / "saving.tmp").exists()


@pytest.mark.soak
@pytest.mark.parametrize("replicas", [1, 2])
def test_descriptors_mappings_and_shelves_change_once_through_a_death(case, replicas):
    (case.folder / "a.py").write_text(LOOP + UNANNOUNCED)
    text = launch(
        case, "run", ["a.py", "die"], replicas=replicas, sets=["checkpoint.every=3"]
    ).text()
    assert (case.folder / "died").exists() and "count 7" in text, text
    assert (case.folder / "log.txt").read_text() == "1234567"
    assert list((case.folder / "sums.bin").read_bytes()) == [2 + 4 + 6, 1 + 3 + 5 + 7]


@pytest.mark.soak
def test_a_check_spares_the_files_of_native_exporters(case):
    needs("pyarrow")
    (case.folder / "a.py").write_text(LOOP + EXPORTS)
    plain(case, ["a.py"])
    files = [case.folder / name for name in ("exported.pt2", "table.csv", "table.feather")]
    before = list(map(Path.read_bytes, files))
    launch(case, "run", ["a.py"], options=["--check"])
    assert list(map(Path.read_bytes, files)) == before


@pytest.mark.soak
def test_a_resume_stops_before_it_damages_an_open_archive(case):
    loop = "log = gzip.open('log.gz', 'wt')\nfor step in job.steps(range(6)):\n train()\n"
    (case.folder / "a.py").write_text(f"{LOOP}{loop} print(step, file=log)")
    launch(case, "run", ["a.py"], options=["--steps=3"])
    assert "cannot continue an archive" in launch(case, "run", ["a.py"], status=2).text()


@pytest.mark.soak
def test_a_rollback_stops_before_the_script_reads_a_version_that_it_could_not_undo(case):
    (case.folder / "a.py").write_text(f"""{LOOP}
for step in job.steps(range(1, 8)):
    train()
    if step == 1:
        torch.save(model.state_dict(), "best.pt")
    if step == 4:
        torch.load("best.pt")
    if step == 5:
        subprocess.run(["truncate", "--size=+1", "best.pt"])
        die_if(True)
""")
    run = launch(case, "run", ["a.py", "die"], status=1, sets=["checkpoint.every=3"])
    assert "would use a later version of" in run.text(), run.text()


@pytest.fixture
def journals(monkeypatch, tmp_path):
    """Enters a folder, whose changes go to the journal that was begun last."""
    monkeypatch.syspath_prepend(PACKAGE)
    module = importlib.import_module("teson.common.journal.journal")
    events = importlib.import_module("teson.common.file_events")
    events.listen(lambda _: None)  # The first listener installs the audit hook.
    begun = []

    def keep(event):
        if begun:
            begun[-1].keep(event)
            module.release_links(tmp_path / "undo", event)

    def begin():
        begun.append(module.Journal(tmp_path / f"undo/{len(begun)}"))
        return begun[-1]

    def take_back(*chosen):
        return module.take_back(module.earliest(chosen), module.KeptFiles(tmp_path / "aside"))

    monkeypatch.setattr(events, "_listeners", [(keep, True)])
    (tmp_path / "work").mkdir()
    monkeypatch.chdir(tmp_path / "work")
    return types.SimpleNamespace(begin=begin, take_back=take_back, module=module)


def contents():
    return {str(path): path.is_file() and path.read_bytes() for path in Path().rglob("*")}


def append(name):
    with open(name, "ab") as file:
        file.write(b"more")


def update(name):
    with open(name, "r+b") as file:
        file.write(b"other")


CHANGES = [
    lambda: append("a"),
    lambda: Path("a").write_bytes(b"new" * 500_000),
    lambda: os.replace("b", "c"),
    lambda: append("c"),
    lambda: os.replace("out", "moved"),
    lambda: update("moved/d"),
    lambda: shutil.copy("a", "moved/d"),
    lambda: shutil.rmtree("moved"),
]


@pytest.mark.parametrize("size", [10, 2 << 20])
@pytest.mark.parametrize("is_merged", [False, True])
def test_journals_restore_the_files_of_each_earlier_moment(journals, size, is_merged):
    os.mkdir("out")
    for name in ("a", "b", "out/d"):
        Path(name).write_bytes(name.encode() * size)
    states, begun = [], []
    for change in CHANGES:
        states.append(contents())
        begun.append(journals.begin())
        change()
    while is_merged and begun[1:]:
        begun[0].absorb(begun.pop(1))
    for first in reversed(range(0, len(begun), 2)):
        journals.take_back(*begun[first:])
        assert contents() == states[first], first


def test_a_large_file_is_kept_without_a_copy_unless_the_script_has_linked_it(journals):
    for name in ("alone", "linked"):
        Path(name).write_bytes(bytes(2 << 20))
    os.link("linked", "other name")
    inode = os.stat("alone").st_ino
    journal = journals.begin()
    for name in ("alone", "linked"):
        Path(name).write_text("new")
    assert Path("other name").read_text() == "new"
    journals.take_back(journal)
    assert os.stat("alone").st_ino == inode and Path("linked").read_bytes() == bytes(2 << 20)


def test_a_full_disk_costs_the_version_and_not_the_write(journals, monkeypatch):
    Path("a").write_bytes(bytes(2 << 20))
    monkeypatch.setattr(shutil, "disk_usage", lambda _: types.SimpleNamespace(free=3 << 20))
    journal = journals.begin()
    Path("a").write_text("new")
    assert not journals.take_back(journal) and Path("a").read_text() == "new"
    assert journals.module.is_lost(*journal.versions.popitem())


def test_the_journal_of_an_earlier_release_opens(journals, tmp_path):
    """That release's layout: NAME.json has the path and the size, and NAME a small file's copy."""
    (stored := tmp_path / "undo/4").mkdir(parents=True)
    for name, size in {"new": None, "log": 3, "small": 7}.items():
        Path(name).write_text("oldlater")
        (stored / f"{name}.json").write_text(json.dumps([os.path.abspath(name), size]))
    (stored / "small").write_text("earlier")
    journals.take_back(journals.module.Journal(stored))
    assert contents() == {"log": b"old", "small": b"earlier"}


@pytest.mark.parametrize("roll_back", [Connection.rollback, lambda each: each.execute("ROLLBACK;")])
def test_only_a_whole_transaction_can_be_rolled_back(tmp_path, roll_back):
    with contextlib.closing(Connection(tmp_path / "rows.db")) as database:
        database.execute("create table rows (step)")
        with database:
            database.execute("insert into rows values (1)")
            database.flush(commits=True)
            with pytest.raises(RuntimeError, match="cannot be rolled back"):
                roll_back(database)
        database.execute("insert into rows values (2)")
        roll_back(database)
        assert database.execute("select * from rows").fetchall() == [(1,)]


def test_a_connection_closes_although_its_transaction_is_partly_committed(tmp_path):
    database = _Connection(tmp_path / "rows.db")
    database.execute("create table rows (step)")
    database.execute("insert into rows values (1)")
    database.flush(commits=True)
    database.execute("insert into rows values (2)")
    database.close()
    with contextlib.closing(sqlite3.connect(tmp_path / "rows.db")) as other:
        assert other.execute("select * from rows").fetchall() == [(1,)]


@pytest.mark.slow
def test_mappings_of_earlier_files_have_one_writer_from_their_first_change(case):
    (case.folder / "a.py").write_text(f"""{LOOP}
import numpy
names = "before", "within", "by_items", "renamed"
before, within, by_items, renamed = (numpy.memmap(name, "u1", "r+") for name in names)
if rank == 0:
    before[0] += 1
def note(number):
    by_items[number] = number + 1
for step in job.steps(range(4)):
    train()
    if rank == 0 and step > 1:
        within[0] += step
    job.map(note, range(4 * step, 4 * step + 4))
if rank == 0:
    renamed[0] += 1
    os.rename("renamed", "final")
job.once(lambda: print(before, within, renamed))
""")
    for name, size in ("before", 1), ("within", 1), ("by_items", 16), ("renamed", 1):
        (case.folder / name).write_bytes(bytes(size))
    launch(case, "run", ["a.py"], replicas=2, sets=["cluster.min_replicas=2"])
    found = [
        list((case.folder / x).read_bytes()) for x in ("before", "within", "final", "by_items")
    ]
    assert found == [[1], [2 + 3], [1], list(range(1, 17))]
    assert not (case.folder / "renamed").exists()
