"""What follows from RANK and WORLD_SIZE gives torchrun's batch and one writer, or stops the run."""

import pytest
from launching import SCRIPTS, WAITING, launch

from teson.launch.main_process.world_size import dependent_setting

pytestmark = pytest.mark.forks("torch")

LOOP = """import logging, os, sys, torch, teson
job, weight = teson.join(), torch.ones((), requires_grad=True)
job.keep(weight=weight)
def train():
    job.accumulate(lambda x: (weight * x).backward(), [1, 2])
"""
LOGS = """
rank = int(os.environ.get("RANK", 0))
ddp = int(os.environ.get("RANK", -1)) != -1
master_process = int(os.environ["RANK"]) == 0 if ddp else True
given = int(os.environ["RANK"]) if "RANK" in os.environ else 0
level = logging.INFO if rank == 0 else logging.ERROR
logging.basicConfig(filename="level.log", format="%(message)s", level=level)
path = "path.log" if rank == 0 else None
def add(name, mode="a"):
    with open(name, mode) as file:
        print(step, file=file)
is_first_leader = job.once(os.getpid) == os.getpid()
for step in job.steps(range(5)):
    train()
    add(f"pid-{os.getpid()}.log")
    logging.info(step)
    if master_process:
        add("master.log")
    if is_first_leader and step == 2 and not os.path.exists("killed"):
        os.mkfifo("killed")
        os.kill(os.getpid(), 9)
    if given == 0:
        add("given.log", "a+")
    if path:
        add(path)
"""


def test_a_log_has_one_writer_however_the_rank_is_tested(case):
    (case.folder / "a.py").write_text(LOOP + LOGS)
    run = launch(case, "run", ["a.py"], replicas=2, sets=WAITING)
    assert len(run.summary()["failures"]) == 1 and "several times" not in run.text(), run.text()
    for name in ("level", "master", "given", "path"):
        assert (case.folder / f"{name}.log").read_text().split() == list("01234"), name
    own = ["".join(each.read_text().split()) for each in case.folder.glob("pid-*.log")]
    assert {"012", "01234"} <= set(own), own


@pytest.mark.soak
def test_a_binary_file_with_several_writers_stops_the_run(case):
    (case.folder / "a.py").write_text(f"""{LOOP}is_main = "RANK" not in os.environ
for step in job.steps(range(3)):
    train()
    with open("rows", "ab") as file:
        file.write(b"row" * is_main)
""")
    text = launch(case, "run", ["a.py"], replicas=2, sets=WAITING, status=1).text()
    assert "rows', since the test of the rank at a.py:6 is true on all" in text, text


@pytest.mark.soak
def test_a_batch_that_is_divided_by_the_world_size_is_not_multiplied(case):
    (case.folder / "a.py").write_text("""import os, tiny_trainer
size = int(os.environ.get("WORLD_SIZE", 1))
tiny_trainer.make(gradient_accumulation_steps=4 // size, save_strategy="no").train()
""")
    env = {"PYTHONPATH": str(SCRIPTS)}
    text = launch(case, "two", ["a.py"], options=["--torchrun-ranks=2"], env=env, status=2).text()
    assert "a.py:3 computes gradient_accumulation_steps from the number of processes" in text, text
    launch(case, "own", ["a.py"], replicas=2, env=env)


@pytest.mark.parametrize(
    ("source", "setting"),
    [
        ("n = int(os.environ['WORLD_SIZE'])\nif n != 1:\n    a //= n\nA(lr=a)", "lr"),
        ("args.learning_rate *= math.sqrt(accelerator.num_processes)", "learning_rate"),
        ("def f(x, y):\n    return x // y\nc = {'max_steps': f(9, device_count())}", "max_steps"),
        ("r, n = 0, get_world_size()\nA(max_steps=8 if n > 1 else 16)", "max_steps"),
        ("total = 8 * args.world_size\nprint(total)\nA(max_steps=8)", None),
        ("rows = rows.shard(world_size, 0)\nA(max_steps=len(rows))", None),
        ("def mean(x):\n    return x / world_size\nA(lr=0.1, workers=9 // world_size)", None),
    ],
)
def test_a_setting_is_followed_back_to_the_world_size(tmp_path, source, setting):
    (tmp_path / "a.py").write_text(source)
    found = dependent_setting([str(tmp_path / "a.py")])
    assert (found and found.name) == setting
