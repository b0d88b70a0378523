"""A script's files change once, as under plain Python, however often its code runs."""

import json
import os
import sqlite3
import subprocess

import pytest
from harness import TESON
from launching import ENVIRONMENT, WAITING, launch, plain

from teson.launch.files import landlock

pytestmark = [
    pytest.mark.forks("torch"),
    pytest.mark.skipif(landlock.version() < 3, reason="needs Landlock of Linux 6.2"),
]

LOOP = """
import json, os, shutil, sqlite3, subprocess, sys, time, numpy, torch, teson
job, weight = teson.join(), torch.ones((), requires_grad=True)
job.keep(weight=weight)
rank = int(os.environ.get("RANK", 0))
def train():
    job.accumulate(lambda x: (weight * x).backward(), [1, 2])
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
        rows = json.load(open("history.json")) if step else []
        with open("history.json", "w") as file:
            json.dump([*rows, step], file)
        if not os.path.exists(f"export{step}"):
            os.mkdir(f"export{step}")
            torch.save(step, f"export{step}/model.pt")
            die_at("export")
            torch.save(step, f"export{step}/optimizer.pt")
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
    # Nobody repeats what native code was to write after the death.
    rows = sqlite3.connect(case.folder / "steps.db").execute("select * from steps").fetchall()
    assert [str(step) for (step,) in rows] == list("01245")
    assert (case.folder / "by_program").read_text().split() == list("01245")


@pytest.mark.slow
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
