"""A script's files change once, as under plain Python, however often its code runs."""

import json
import os
import sqlite3
import subprocess
import sys
import zipfile

import pytest
from harness import TESON
from interpreter import PYTHON
from launching import ENVIRONMENT, WAITING, launch, plain

from teson.launch.files import landlock

pytestmark = [
    pytest.mark.forks("torch"),
    pytest.mark.skipif(landlock.version() < 3, reason="needs Landlock of Linux 6.2"),
]

LOOP = """
import json, os, pathlib, shutil, sqlite3, subprocess, sys, time, numpy, torch, teson
job, weight = teson.join(), torch.ones((), requires_grad=True)
job.keep(weight=weight)
rank = int(os.environ.get("RANK", 0))
def train():
    job.accumulate(lambda x: (weight * x).backward(), [1, 2])
"""
NO_LANDLOCK = """
import teson.launch.files.landlock
teson.launch.files.landlock.version = lambda: 0
"""
EXPORTS = """
os.system(f"rm -rf {sys.argv[1]}/exports; mkdir -p {sys.argv[1]}/exports")
subprocess.run(f"rm -f {sys.argv[1]}/exports/*", shell=True, check=True)
assert subprocess.run(["test", "-e", "missing"]).returncode == 1
log = open(f"{sys.argv[1]}/log", "w")
raw = os.open(f"{sys.argv[1]}/raw", os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_APPEND)
for step in job.steps(range(1, 9)):
    train()
    job.once(lambda: torch.save(step, f"{sys.argv[1]}/exports/{step}.pt"))
    job.once(lambda: print(step, file=log) or os.write(raw, b"%d\\n" % step))
"""
# All workers run this block, since it sets `count`. The first leader dies in its step 3.
REPEATED = """
is_first_leader = job.once(os.getpid) == os.getpid() and len(sys.argv) > 1
def die_at(place):
    if is_first_leader and step == 3 and place == sys.argv[1]:
        os.kill(os.getpid(), 9)
count = 0
for step in job.steps(range(6)):
    train()
    time.sleep(0.3 * (step in (1, 3) and not is_first_leader))
    if rank == 0:
        count += 1
        if not os.path.exists(f"export{step}"):
            pathlib.Path(f"export{step}/logs").mkdir(parents=True)
            torch.save(step, f"export{step}/model.pt")
            die_at("export")
            torch.save(step, f"export{step}/optimizer.pt")
        rows = json.load(open("history.json")) if step else []
        with open("history.json", "w") as file:
            json.dump([*rows, step], file)
        with open("lines", "a") as file:
            print("same", end="", file=file, flush=True)
            die_at("line")
            print(file=file)
        with sqlite3.connect("steps.db") as database:
            database.execute("create table if not exists steps (step)")
            database.execute("insert into steps values (?)", [step])
        subprocess.run(f"echo {step} >>by_program", shell=True, check=True)
print(count)
"""
# Each line changes an earlier file, or makes a new one.
DESTROYS = """
os.system("rm -rf out; echo more >>log")
shutil.rmtree("out", ignore_errors=True)
os.makedirs("out", exist_ok=True)
tokens = numpy.memmap("tokens", mode="r+" if os.path.exists("tokens") else "w+", shape=4)
def save():
    torch.save(step, "best.pt"), torch.save(step, f"out/{step}.pt")
    assert torch.load("best.pt") == step
    print(step, file=open("log", "a"))
    with open("log", "r+") as file:
        file.write(str(step))
    os.close(os.open("raw", os.O_WRONLY | os.O_CREAT | os.O_TRUNC))
    open("raw", "a").write(str(step))
    tokens[0] = step
    with sqlite3.connect("steps.db", isolation_level=None) as database:
        database.execute(f"create table t{os.urandom(4).hex()} (step)")
for step in job.steps(range(FIRST, FIRST + 6)):
    train()
    job.once(save)
"""
ROLLED_BACK = """
def record():
    with open("log", "a") as file:
        print(step, file=file)
    with open("shared", "a") as file:
        print(step, file=file)
    os.mkdir(f"export{step}")
    torch.save(step, f"export{step}/model.pt")
    shutil.rmtree(f"export{step - 2}") if step > 2 else None
for step in job.steps(range(1, 9)):
    train()
    job.once(record)
    job.once(lambda: os.system(f"sh neighbour.sh {step}"))
"""
LOSES_A_SAVE = """
is_first_leader = job.once(os.getpid) == os.getpid()
class Fatal:
    def __reduce__(self):
        return os.kill(os.getpid(), 9) if step == 2 and is_first_leader else (int, ())
for step in job.steps(range(6)):
    train()
    if (is_first_leader or step > 2) and rank == 0:  # as if a clock decided
        torch.save(Fatal(), sys.argv[1].format(step))
"""
# The first process dies within its second transaction of step 5, which has reached the file.
DATABASE = """
for step in job.steps(range(1, 8)):
    train()
    if rank == 0:
        database = sqlite3.connect("steps.db")
        database.execute("pragma cache_size = 1")
        database.execute("create table if not exists steps (step, filler)")
        database.execute("insert into steps values (?, '')", [step])
        database.commit()
        database.execute("update steps set filler = zeroblob(20000)")
        if step == 5 and not os.path.exists("died"):
            os.mknod("died")
            os.kill(os.getpid(), 9)
        database.commit()
        database.close()
"""
# The save has no guard. The worker that does not lead would die in it, and comes after or before
# the leader.
UNGUARDED = """
for step in job.steps(range(4)):
    train()
is_victim = job.once(os.getpid) != os.getpid() and not os.path.exists("died")
class Last:
    def __reduce__(self):
        if is_victim:
            os.mknod("died")
            os.kill(os.getpid(), 9)
        return int, (7,)
awaited = {"after": is_victim and "saved", "before": not is_victim and "died"}[sys.argv[1]]
while awaited and not os.path.exists(awaited):
    time.sleep(0.1)
torch.save(Last(), "last.pt")
pathlib.Path("saved").touch()
"""
HDF5 = """
import h5py
def add():
    with h5py.File("steps.h5", "a") as file:
        file[str(step)] = step
if rank == 0:
    h5py.File("steps.h5", "w").close()
count = 0
for step in job.steps(range(1, 7)):
    train()
    job.once(add)
    if rank == 0:
        count += 1
        with h5py.File(f"{step}.h5", "w") as file:
            file["pid"] = os.getpid()
        assert h5py.File(f"{step}.h5")["pid"][()] == os.getpid()
"""


def files_in(folder):
    ours = ("run", "a.py")
    found = (each for each in folder.rglob("*") if each.is_file())
    named = {str(each.relative_to(folder)): each for each in found}
    return {name: path.read_bytes() for name, path in named.items() if not name.startswith(ours)}


@pytest.mark.parametrize(
    "folder",
    [pytest.param("run", marks=pytest.mark.slow), pytest.param(".", marks=pytest.mark.soak)],
)
def test_a_restart_spares_the_outputs_also_from_programs(case, folder):
    (case.folder / "a.py").write_text(LOOP + EXPORTS)
    kill = {"replicas": 2, "sets": WAITING, "inject": ["kill:replica=0,step=3"]}
    launch(case, "run", ["a.py", folder], options=["--steps=6"], **kill)
    launch(case, "run", ["a.py", folder])
    steps = list("12345678")
    assert sorted(each.stem for each in case.folder.glob(f"{folder}/exports/*")) == steps
    for name in ("log", "raw"):
        assert (case.folder / folder / name).read_text().split() == steps, name


@pytest.mark.parametrize(
    "place",
    [pytest.param("line", marks=pytest.mark.slow), pytest.param("export", marks=pytest.mark.soak)],
)
def test_a_block_that_all_workers_run_writes_once_although_its_main_process_dies(case, place):
    (case.folder / "a.py").write_text(LOOP + REPEATED)
    run = launch(case, "run", ["a.py", place], replicas=2, sets=WAITING)
    assert len(run.summary()["failures"]) == 1, run.text()
    assert json.loads((case.folder / "history.json").read_text()) == list(range(6))
    assert len(list(case.folder.glob("export*/*.pt"))) == 12
    assert (case.folder / "lines").read_text() == "same\n" * 6
    rows = sqlite3.connect(case.folder / "steps.db").execute("select * from steps").fetchall()
    assert [str(step) for (step,) in rows] == list("012345")
    assert (case.folder / "by_program").read_text().split() == list("012345")


@pytest.mark.soak
def test_without_landlock_programs_change_files_once_and_still_answer_and_set_up(case):
    setup = """
subprocess.run(["cp", "a.py", f"scratch-{os.getpid()}"], check=True)
assert os.path.exists(f"scratch-{os.getpid()}")
assert subprocess.check_output(["echo", "."]) == b".\\n"
"""
    (case.folder / "a.py").write_text(NO_LANDLOCK + LOOP + setup + EXPORTS)
    kill = {"replicas": 2, "sets": WAITING, "inject": ["kill:replica=0,step=3"]}
    launch(case, "run", ["a.py", "."], options=["--steps=6"], **kill)
    launch(case, "run", ["a.py", "."])
    assert sorted(each.stem for each in case.folder.glob("exports/*")) == list("12345678")

    (case.folder / "a.py").write_text(NO_LANDLOCK + LOOP + REPEATED)
    launch(case, "guarded", ["a.py"], replicas=2, sets=WAITING)
    assert (case.folder / "by_program").read_text().split() == list("012345")


@pytest.mark.soak
def test_without_landlock_a_program_that_removes_a_result_unannounced_stops_the_run(case):
    (case.folder / "clean.sh").write_text("rm -f exports/*")
    (case.folder / "a.py").write_text(f"{NO_LANDLOCK}{LOOP}os.system('sh clean.sh'){EXPORTS}")
    launch(case, "run", ["a.py", "."], options=["--steps=2"])
    text = launch(case, "run", ["a.py", "."], status=2).text()
    assert "has run again, and removed" in text and "exports/1.pt" in text, text


@pytest.mark.soak
def test_without_landlock_a_restart_lets_no_program_overwrite_a_result(case):
    script = NO_LANDLOCK + LOOP + "{}.wait()" + EXPORTS.replace("{", "{{").replace("}", "}}")
    program = "subprocess.Popen('echo >exports/1.pt', shell=True{})"
    (case.folder / "exports").mkdir()
    (case.folder / "a.py").write_text(script.format(program.format("")))
    launch(case, "run", ["a.py", "."], options=["--steps=2"])
    saved = (case.folder / "exports/1.pt").read_bytes()
    launch(case, "run", ["a.py", "."], options=["--steps=4"])
    (case.folder / "a.py").write_text(script.format(program.format(", stdout=subprocess.PIPE")))
    text = launch(case, "run", ["a.py", "."], status=2).text()
    assert "would run again on the run's files" in text, text
    assert (case.folder / "exports/1.pt").read_bytes() == saved


@pytest.mark.soak
def test_a_file_that_a_dead_workers_program_has_begun_is_not_taken_for_whole(case):
    (case.folder / "fetch.sh").write_text("sleep 0.1; echo half >data; sleep 0.1; kill -9 $1")
    fetch = "if rank == 0 and not os.path.exists('data'): os.system(f'sh fetch.sh {os.getpid()}')"
    loop = "\nfor _ in job.steps(range(2)): train()"
    (case.folder / "a.py").write_text(LOOP + fetch + loop)
    text = launch(case, "run", ["a.py"], replicas=2, sets=WAITING, status=2).text()
    assert "wrote 'data', which may be incomplete" in text, text


@pytest.mark.soak
def test_a_plain_mapping_has_one_writer(case):
    code = """
import mmap
older = mmap.mmap((file := open("older", "r+b")).fileno(), 0)
count = 0
for step in job.steps(range(8)):
    train()
    if rank == 0:
        count += 1
        older[step] += 1
        with open("newer", "r+b") as other, mmap.mmap(other.fileno(), 0) as newer:
            newer[step] += 1
print(count)
"""
    (case.folder / "a.py").write_text(LOOP + code)
    for name in ("older", "newer"):
        (case.folder / name).write_bytes(bytes(8))
    kill = {"replicas": 2, "sets": WAITING, "inject": ["kill:replica=0,step=3"]}
    launch(case, "run", ["a.py"], options=["--steps=6"], **kill)
    launch(case, "run", ["a.py"], replicas=2, sets=WAITING)
    for name in ("older", "newer"):
        assert list((case.folder / name).read_bytes()) == [1] * 8, name


@pytest.mark.slow
@pytest.mark.cold  # The imports of torch touch files too.
def test_a_check_changes_no_file_and_leaves_none(case):
    (case.folder / "a.py").write_text(LOOP + DESTROYS.replace("FIRST", "4"))
    plain(case, ["a.py"])
    before = files_in(case.folder)
    (case.folder / "a.py").write_text(LOOP + DESTROYS.replace("FIRST", "1"))
    text = launch(case, "run", ["a.py"], replicas=2, options=["--check"]).text()
    assert "check passed" in text and "plain python has the same" in text, text
    assert files_in(case.folder) == before


@pytest.mark.soak
def test_a_replay_changes_no_file_even_through_native_code(case):
    native = "import ctypes; ctypes.CDLL(None).unlink(b'best.pt')\n"
    (case.folder / "a.py").write_text(LOOP + native + DESTROYS.replace("FIRST", "1"))
    run = launch(case, "run", ["a.py"])
    before = files_in(case.folder)
    command = [TESON, "replay", run.folder, "--step=4", "--json"]
    found = subprocess.check_output(command, cwd=case.folder, env=os.environ | ENVIRONMENT)
    assert json.loads(found)["same_bits"] and files_in(case.folder) == before


@pytest.mark.slow
def test_a_rollback_takes_files_back_unless_they_have_another_writer(case):
    (case.folder / "a.py").write_text(LOOP + ROLLED_BACK)
    (case.folder / "neighbour.sh").write_text("[ -e x ] || [ $1 != 5 ] || echo x | tee x >>shared")
    (case.folder / "log").write_text("earlier\n" * 200_000)  # too large for a copy
    kill = ["kill:replica=0,step=6"]
    run = launch(case, "run", ["a.py"], sets=["checkpoint.every=3"], inject=kill)
    assert "shared'] too, so the repeated steps' lines stay" in run.text(), run.text()
    assert (case.folder / "log").read_text().split() == ["earlier"] * 200_000 + list("12345678")
    assert sorted(each.name for each in case.folder.glob("export*")) == ["export7", "export8"]
    assert (case.folder / "shared").read_text().split()[:6] == list("12345x")


@pytest.mark.soak
@pytest.mark.parametrize(("name", "status"), [("{}.pt", 1), ("last.pt", 0)])
def test_a_save_that_has_died_with_the_main_process_fails_the_run_unless_it_is_made_good(
    case, name, status
):
    (case.folder / "a.py").write_text(LOOP + LOSES_A_SAVE)
    run = launch(case, "run", ["a.py", name], status=status, replicas=2, sets=WAITING)
    assert ("had died while it wrote ['2.pt']" in run.text()) == bool(status), run.text()
    assert (case.folder / name.format(5)).exists()


@pytest.mark.soak
@pytest.mark.parametrize("replicas", [1, 2])
def test_a_transaction_that_runs_again_adds_its_rows_once(case, replicas):
    (case.folder / "a.py").write_text(LOOP + DATABASE)
    sets = ["checkpoint.every=3", f"cluster.min_replicas={replicas}"]
    run = launch(case, "run", ["a.py"], replicas=replicas, sets=sets)
    database = sqlite3.connect(case.folder / "steps.db")
    assert database.execute("pragma integrity_check").fetchall() == [("ok",)]
    rows = database.execute("select step from steps").fetchall()
    assert [step for (step,) in rows] == list(range(1, 8)), run.text()
    assert len(run.summary()["failures"]) == 1, run.text()


@pytest.mark.soak
@pytest.mark.parametrize("when", ["after", "before"])
def test_another_worker_repeats_a_save_without_a_guard_whose_writer_has_died(case, when):
    (case.folder / "a.py").write_text(LOOP + UNGUARDED)
    run = launch(case, "run", ["a.py", when], replicas=2, sets=WAITING)
    assert (case.folder / "died").exists() == (when == "before"), run.text()
    assert zipfile.ZipFile(case.folder / "last.pt").testzip() is None


@pytest.mark.soak
def test_a_rollback_restores_a_large_file_that_is_not_written_again(case):
    (case.folder / "a.py").write_text(
        LOOP
        + """
for step in job.steps(range(1, 7)):
    train()
    if rank == 0 and step in (1, 4) and not os.path.exists("died"):
        torch.save(torch.full([1 << 20], step), "best.pt")
    if step == 5 and not os.path.exists("died"):
        os.mknod("died")
        os.kill(os.getpid(), 9)
print("best is of step", int(torch.load("best.pt")[0]))
"""
    )
    run = launch(case, "run", ["a.py"], sets=["checkpoint.every=3"])
    assert "best is of step 1" in run.text(), run.text()


@pytest.fixture
def with_h5py(monkeypatch):
    """Returns the variables with which a script finds h5py, which nothing else needs."""
    folder = TESON.parents[1] / "programs/h5py"
    if not folder.exists():
        words = [PYTHON, "-m", "pip", "install", "--no-deps", "--target", folder, "h5py==3.16.0"]
        if subprocess.run(words, check=False).returncode:
            pytest.skip("h5py cannot be installed")
    monkeypatch.setattr(sys, "path", [*sys.path, str(folder)])
    return {"PYTHONPATH": str(folder)}


@pytest.mark.soak
def test_hdf5_files_change_once_through_a_kill_a_stop_and_a_check(case, with_h5py):
    import h5py

    (case.folder / "a.py").write_text(LOOP + HDF5)
    two = {"replicas": 2, "sets": WAITING, "env": with_h5py}
    launch(case, "run", ["a.py"], options=["--steps=4"], inject=["kill:replica=0,step=3"], **two)
    assert "may be damaged" not in launch(case, "run", ["a.py"], **two).text()
    with h5py.File(case.folder / "steps.h5") as file:
        assert list(file) == list("123456")
    before = files_in(case.folder)
    launch(case, "run", ["a.py"], options=["--check"], env=with_h5py)
    assert files_in(case.folder) == before


@pytest.mark.soak
def test_a_restart_stops_before_it_replaces_an_hdf5_file_that_stays_open(case, with_h5py):
    import h5py

    (case.folder / "a.py").write_text(f"""{LOOP}
import h5py
file = h5py.File("steps.h5", "w")
for step in job.steps(range(1, 7)):
    train()
    file.attrs["step"] = min(step, 3)
    file.flush()
""")
    launch(case, "run", ["a.py"], options=["--steps=3"], env=with_h5py)
    assert "open across steps" in launch(case, "run", ["a.py"], status=2, env=with_h5py).text()
    with h5py.File(case.folder / "steps.h5") as file:
        assert file.attrs["step"] == 3


@pytest.mark.soak
def test_a_run_folder_without_locks_stops_the_run_before_a_guarded_block(case):
    (case.folder / "a.py").write_text(f"""import errno, fcntl
def lockf(*_):
    raise OSError(errno.ENOLCK, "No locks available")
fcntl.lockf = lockf
{LOOP}
if rank == 0:
    os.mkdir("prepared")
""")
    text = launch(case, "run", ["a.py"], replicas=2, status=2).text()
    assert "POSIX locks" in text and not (case.folder / "prepared").exists(), text
