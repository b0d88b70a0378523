"""Whoever runs a guarded block and whoever dies, its files are whole and the main process's."""

import pickle
import random
import re
import subprocess

import pytest
import sweeps
from interpreter import needs
from launching import SCRIPTS, launch

pytestmark = [pytest.mark.soak, pytest.mark.forks("torch")]

SCRIPT = SCRIPTS / "guarded_writes.py"
IN_LOOP = ["repeated", "alone", "leaving", "stored", "yielding"]
LAST_STEP = 4
STEPS = dict.fromkeys(IN_LOOP, range(1, LAST_STEP + 1)) | {"final": [LAST_STEP + 1]}


def step_and_writer(path):
    """Reads a whole file."""
    import safetensors.torch
    import torch

    if path.suffix == ".safetensors":
        step, *pids = safetensors.torch.load_file(path)["record"].tolist()
        assert pids == pids[:1] * (9 + pids[0] % 97), path
        return step, pids[0]
    if path.suffix == ".pt":
        step, pid, data, _ = torch.load(path, weights_only=False)
    else:
        with path.open("rb") as file:
            step, pid, data, _ = pickle.load(file)
            assert not file.read(), path
    assert data == bytes([pid % 251]) * (100000 + pid % 97), path
    return step, pid


def pairs_in(path):
    return [tuple(map(int, line.split())) for line in path.read_text().splitlines()]


def run_and_check(case, replicas, deaths, inject=()):
    needs("safetensors")
    command = [SCRIPT, LAST_STEP, *deaths]
    sets = [f"cluster.min_replicas={replicas}"]
    run = launch(case, "run", command, replicas=replicas, sets=sets, inject=inject)
    # A replacement that is still catching up starts again when the leader dies.
    failures = [each for each in run.summary()["failures"] if "is lost" not in each["cause"]]
    assert len(failures) == len(deaths) + len(inject), run.text()
    assert "may be damaged" not in run.text(), run.text()
    leaders = pairs_in(case.folder / "leaders")
    for kind, steps in STEPS.items():
        folder = case.folder / kind
        names = {f"{n}{end}" for n in steps for end in (".pt", ".pickle", "/model.safetensors")}
        found = {str(each.relative_to(folder)) for each in folder.rglob("*") if each.is_file()}
        assert found - {"log", "last.pickle"} == names, run.text()
        for name in names:
            step, pid = step_and_writer(folder / name)
            assert step == int(name[0]) and (step, pid) in leaders, (kind, name, run.text())

        assert step_and_writer(folder / "last.pickle")[0] == steps[-1]
        lines = pairs_in(folder / "log")
        assert [step for step, _ in lines] == list(steps) and set(lines) <= set(leaders), run.text()
    return run


def test_a_successor_completes_the_files_of_a_dead_main_process(case):
    deaths = ["1:repeated/torch", "2:alone/torch", "4:alone/pickle"]
    text = run_and_check(case, 4, deaths).text()
    assert "the main process died while it wrote" not in text, text


def test_an_exception_in_a_write_leaves_no_half_file(case):
    deaths = ["2:stored/pickle/raise", "3:alone/pickle/raise", "5:final/torch/raise"]
    run_and_check(case, 4, deaths)


@pytest.mark.parametrize("seed", sweeps.sample(range(200), 3))
def test_guarded_writes_with_kills(case, seed):
    choice = random.Random(seed)
    kind = choice.choice(list(STEPS))
    step = choice.choice(STEPS[kind])
    deaths = [f"{step}:{kind}/{choice.choice(['torch', 'pickle'])}"]
    if step > 1 and choice.random() < 0.3:  # An exception in the first step ends the run.
        deaths[0] += "/raise"
    phase = choice.choice(["compute", "reduce", "vote", "apply"])
    # A replica that has died before may be absent from the step of its kill.
    kill_step = choice.randint(1, min(step, LAST_STEP))
    kill = f"kill:replica={choice.randrange(3)},step={kill_step},phase={phase}"
    run_and_check(case, 3, deaths, [kill])


NATIVE = """import ctypes, os, sys, time, pyarrow.parquet, torch, teson
from teson.launch.files.one_writer import written_files
if "no_fanotify" in sys.argv:
    written_files._FAN_INIT = -1
rank, libc, pq = int(os.environ.get("RANK", 0)), ctypes.CDLL(None), pyarrow.parquet
job, weight = teson.join(), torch.ones((), requires_grad=True)
job.keep(weight=weight)
os.makedirs("out", exist_ok=True)
log = open("out/log.txt", "w")
def add_line(name):
    libc.write(descriptor := libc.open(name.encode(), os.O_WRONLY | os.O_CREAT, 0o644), b"x", 1)
    libc.close(descriptor)
for step in job.steps(range(4)):
    job.accumulate(lambda x: (weight * x).backward(), [1, 2, 3])
    leader = job.once(os.getpid)
    if rank == 0:
        pq.write_table(pyarrow.table({"pid": [os.getpid()]}), "out/table.parquet")
        add_line(f"out/own-{os.getpid()}.txt")
        os.system("for n in 1 2 3 4; do echo text >>out/by_program$(true).txt; done")
        print(last := step, file=log)
        time.sleep(0.3)
        if step == 2:
            os.makedirs(sys.argv[1], exist_ok=True)
            add_line(f"{sys.argv[1]}/native.txt")
    job.once(int)
    assert pq.read_table("out/table.parquet")["pid"].to_pylist() == [leader]
print(last)
"""


@pytest.mark.parametrize("folder", ["out", "new"])
@pytest.mark.parametrize("kernel", ["as_it_is", "no_fanotify"])
def test_native_writes_of_several_workers_stop_the_run_and_those_of_others_do_not(
    case, folder, kernel
):
    needs("pyarrow")
    (case.folder / "a.py").write_text(NATIVE)
    loop = "while :; do echo text >>neighbour.txt; sleep 0.05; done"
    with subprocess.Popen(loop, shell=True, cwd=case.folder) as neighbour:
        try:
            three = {"replicas": 3, "sets": ["cluster.min_replicas=3"]}
            run = launch(case, "run", ["a.py", folder, kernel], status=1, **three)
        finally:
            neighbour.kill()
    assert set(re.findall(r"written '.*/(.*?)'", run.text())) == {"native.txt"}, run.text()
    assert "Write it in job.once()" in run.summary()["reason"]


def test_native_writes_before_training_stop_the_run_if_all_workers_make_them(case):
    (case.folder / "a.py").write_text("""import os, torch, teson
rank = int(os.environ.get("RANK", 0))
def write(name):
    os.system(f"echo text >>out/{name}")
if rank == 0:
    os.makedirs("out", exist_ok=True)
    write("repeated")
    if not os.path.exists("out/if_missing"):
        write("if_missing")
    size = 3
if rank == 0:
    os.system("echo text >>out/alone")
job, weight = teson.join(), torch.ones(size, requires_grad=True)
if rank == 0:
    job.once(lambda: write("once"))
    write("everywhere")
    if rank == 0:
        os.system("echo text >>out/nested")
settings = {}
def prepare():
    write("observed")
    globals()["sett" + "ings"]["size"] = size
if rank == 0:
    prepare()
job.keep(weight=weight)
for step in job.steps(range(2)):
    job.accumulate(lambda x: (weight * x).sum().backward(), [1, 2, 3])
    if rank == 0:
        job.once(lambda: write(f"once_{step}"))
""")
    three = {"replicas": 3, "sets": ["cluster.min_replicas=3"]}
    text = launch(case, "run", ["a.py"], options=["--accept-changes"], **three).text()
    writers = {each.name: len(each.read_text().split()) for each in case.folder.glob("out/*")}
    shared = ["everywhere"]
    single = "observed repeated if_missing alone once nested once_0 once_1".split()
    assert writers == dict.fromkeys(shared, 3) | dict.fromkeys(single, 1), text
    assert sorted(re.findall(r"have written '.*/(\w+)' through", text)) == shared, text
    text = launch(case, "stopped", ["a.py"], status=2, **three).text()
    assert "out/everywhere' through native code or a program" in text, text


def test_a_guarded_change_of_sharded_weights_is_refused_with_its_place(case):
    (case.folder / "a.py").write_text("""import os, torch, teson
job, net = teson.join(), torch.nn.Linear(8, 8)
ema = torch.optim.swa_utils.AveragedModel(net)
sgd = torch.optim.SGD(net.parameters(), 0.1)
job.keep(net=net, ema=ema, sgd=sgd)
for _ in job.steps(range(2)):
    job.accumulate(lambda x: net(x).sum().backward(), list(torch.ones(2, 8)))
    sgd.step()
    if int(os.environ.get("RANK", 0)) == 0:
        ema.update_parameters(net)
""")
    text = launch(case, "run", ["a.py"], options=["--shards=2"], status=1).text()
    expected = "guard at a.py:9 changes the sharded parameter `ema.module.weight` at a.py:10"
    assert expected in text, text
