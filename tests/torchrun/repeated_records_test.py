"""After a restart, a script's logs, archives and databases have each step once."""

import contextlib
import json
import os
import sqlite3
import subprocess
import zipfile

import pytest
from torchrunning import MATCHES, TWO, expect, start

pytestmark = pytest.mark.forks("torch")

SCRIPT = """
import os, sqlite3, sys, zipfile, torch, torch.distributed as dist
torch.manual_seed(0)
rank, model = int(os.environ["RANK"]), torch.nn.Linear(8, 8)
optimizer, first = torch.optim.AdamW(model.parameters()), 1
if os.path.exists("last.pt"):
    first, weights, state = torch.load("last.pt")
    model.load_state_dict(weights), optimizer.load_state_dict(state)
dist.init_process_group("gloo")
wrapped = torch.nn.parallel.DistributedDataParallel(model)
written, appended = open("written.csv", "w"), open("appended.csv", "a")
if rank == 0:
    print("step", file=written)
    database = sqlite3.connect("steps.db")
    database.execute("drop table if exists steps")
    database.execute("create table steps (step primary key)")
for step in range(first, 31):
    optimizer.zero_grad()
    wrapped(torch.full([2, 8], step / 30 + rank)).square().mean().backward()
    if rank == 0:
        print(step, file=written)
    optimizer.step()
    print(step, file=appended, flush=True)
    if rank == 0:
        database.execute("insert into steps values (?)", [step])
        if step % 3 == 0:
            database.commit()
        os.system(f"echo {step} >> child.txt")
        with zipfile.ZipFile("samples.zip", "a") as archive:
            archive.writestr(str(step), "text")
        if step % 10 == 0:
            torch.save([step + 1, model.state_dict(), optimizer.state_dict()], "last.pt")
    if step == 15 and os.path.ismount("disk"):
        os.system("head -c 30M /dev/zero > disk/filler")
    if rank == 0 and str(step) in sys.argv and not os.path.exists(f"died{step}"):
        os.mknod(f"died{step}")
        os.kill(os.getpid(), 9)
"""
STEPS = [str(step) for step in range(1, 31)]


def words_in(case, name):
    return (case.folder / name).read_text().split()


@pytest.mark.parametrize(
    ("options", "kills"),
    [
        pytest.param([], [14, 17], marks=pytest.mark.slow),
        pytest.param([], [4], marks=pytest.mark.soak),
        pytest.param([], [20], marks=pytest.mark.soak),
        pytest.param(TWO, [24], marks=pytest.mark.soak),
    ],
)
def test_each_step_is_recorded_once(case, options, kills):
    (script := case.folder / "my-packages/a.py").parent.mkdir()  # It is no installed library.
    script.write_text(SCRIPT)
    text = expect(start(case, *options, script, *kills), 0).text()
    assert words_in(case, "written.csv") == ["step", *STEPS], text
    appended = sorted(words_in(case, "appended.csv"), key=int)
    assert appended == [step for step in STEPS for _ in range(2 if options else 1)], text
    assert words_in(case, "child.txt") == STEPS, text
    assert zipfile.ZipFile(case.folder / "samples.zip").namelist() == STEPS, text
    with contextlib.closing(sqlite3.connect(case.folder / "steps.db")) as database:
        assert [str(step) for (step,) in database.execute("select * from steps")] == STEPS, text


@pytest.mark.soak
def test_lines_are_taken_back_although_the_run_folder_is_full(case):
    (disk := case.folder / "disk").mkdir()
    mount = ["mount", "-t", "tmpfs", "-o", "size=20m", "tmpfs", disk]
    if subprocess.run(mount, capture_output=True, check=False).returncode:
        pytest.skip("a file system cannot be mounted")
    try:
        (case.folder / "a.py").write_text(SCRIPT.replace(" primary key", ""))
        text = start(case, "a.py", 24, name="disk/run").wait(300).text()
    finally:
        subprocess.run(["umount", disk], check=True)
    assert MATCHES in text and words_in(case, "child.txt") == STEPS, text
    assert words_in(case, "appended.csv") == STEPS, text


def test_the_spans_of_an_earlier_release_open(tmp_path):
    from teson.torchrun.files import spans

    lines = [[1, 0, None], [1, 0, 2], [2, 2, 4], [3, 4, 9], [3, 4, 6], [4, 6, None]]
    (stored := tmp_path / "list").write_text(os.linesep.join(map(json.dumps, lines)))
    repeated = spans.read_spans(stored, after=2)
    assert repeated[0].start == 4 and spans.are_last_appends([repeated], size=8)
