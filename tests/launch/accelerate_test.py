"""A converted Accelerate loop gives what the original gives in one process."""

import re

import pytest
from harness import SOURCE
from interpreter import needs
from launching import SCRIPTS, WAITING, WARNING, assert_close, launch, plain, read_lines, sha_of
from torchrunning import free_port

pytestmark = pytest.mark.forks("transformers")

LOOP = SCRIPTS / "accelerate_loop.py"
PRINT_WEIGHTS = "print('RESULT', model.weight.flatten().tolist())\n"
PRINT_RATE = "if accelerator.sync_gradients: accelerator.print('RATE', *scheduler.get_last_lr())"


def assert_is_the_plain_run(case, *options):
    """Compares the tracker's lines, which have each step's validation loss, and the saved files."""
    plain(case, [LOOP, "alone", "plain", *options])
    expected = read_lines(case.folder / "alone.jsonl")
    assert len(expected) == 14
    assert_close(read_lines(case.folder / "out.jsonl"), expected)
    out, alone = (case.folder / name for name in ("out", "alone"))
    files = [sorted(path.relative_to(each) for path in each.rglob("*")) for each in (out, alone)]
    assert files[0] == files[1] != []


@pytest.mark.slow
def test_a_new_leader_goes_on_training_logging_and_saving(case):
    needs("accelerate")
    kill = ["kill:replica=0,step=6"]
    run = launch(case, "run", [LOOP, "out"], replicas=2, sets=WAITING, inject=kill)
    assert sha_of(run) and "is back" in run.text() and not WARNING.search(run.text()), run.text()
    assert_is_the_plain_run(case)


@pytest.mark.soak
def test_a_loop_with_a_scaler_resumes_on_shards(case):
    command = [LOOP, "out", "scaler", "unguarded"]
    launch(case, "run", command, replicas=2, options=["--steps=6"])
    text = launch(case, "run", command, options=["--shards=2"]).text()
    assert "resumed from step 6" in text and not WARNING.search(text), text
    drop_second_configuration(case)
    assert_is_the_plain_run(case, "scaler")


@pytest.mark.soak
@pytest.mark.parametrize("conversion", ["single", "outside"])
def test_a_resume_between_two_updates_restores_the_count(case, conversion):
    command = [LOOP, "out", conversion]
    launch(case, "run", command, options=["--steps=15"])
    text = launch(case, "run", command).text()
    assert "resumed from step 15" in text and not WARNING.search(text), text
    drop_second_configuration(case)
    assert_is_the_plain_run(case)


def drop_second_configuration(case):
    """Each session runs the code before the training, and so stores the configuration."""
    log = case.folder / "out.jsonl"
    first, *rest = log.read_text().splitlines(keepends=True)
    log.write_text("".join([first, *(line for line in rest if line != first)]))


@pytest.mark.soak
def test_the_recipe_of_the_manual(case):
    page = (SOURCE / "docs/guides/converting.md").read_text().split("## Accelerate loops")[1]
    lines = re.search(r"```diff\n(.*?)```", page, re.S)[1].splitlines()
    for name, dropped in (("original.py", "+"), ("train.py", "-")):
        text = "".join(f"{line[1:]}\n" for line in lines if not line.startswith(dropped))
        (case.folder / name).write_text(text + PRINT_WEIGHTS)

    def weights_in(text):
        return eval(re.search("RESULT (.*)", text)[1])

    expected = pytest.approx(weights_in(plain(case, ["original.py"])), abs=1e-5)
    assert weights_in(plain(case, ["train.py"])) == expected
    kill = ["kill:replica=0,step=8"]
    text = launch(case, "run", ["train.py"], replicas=2, sets=WAITING, inject=kill).text()
    assert weights_in(text) == expected and not WARNING.search(text), text
    assert "check passed" in launch(case, "c", ["train.py"], replicas=2, options=["--check"]).text()


@pytest.mark.soak
def test_the_manuals_numbers_for_two_gpus_keep_the_learning_rates(case):
    page = (SOURCE / "docs/guides/converting.md").read_text().split("## Accelerate loops")[1]
    lines = re.search(r"```diff\n(.*?)```", page, re.S)[1].splitlines()
    accumulation, schedule = re.search(r"learning rates with `(.*?)` and `(.*?)`", page).groups()
    for name, dropped in (("original.py", "+"), ("train.py", "-")):
        text = "".join(f"{line[1:]}\n" for line in lines if not line.startswith(dropped))
        text = re.sub(r"( +)optimizer.zero_grad\(\)\n", rf"\g<0>\1{PRINT_RATE}\n", text)
        if name == "train.py":
            text = text.replace("gradient_accumulation_steps=4", accumulation)
            text = text.replace("CosineAnnealingLR(optimizer, 18)", schedule)
        (case.folder / name).write_text(text)

    def rates_in(text):
        return [float(rate) for rate in re.findall(r"RATE (\S+)", text)]

    torchrun = ["-m", "torch.distributed.run", "--nproc-per-node=2", f"--master-port={free_port()}"]
    expected = rates_in(plain(case, [*torchrun, "original.py"], {"ACCELERATE_USE_CPU": "true"}))
    assert len(expected) == 9 and expected[-1] == pytest.approx(0)
    assert rates_in(launch(case, "run", ["train.py"]).text()) == pytest.approx(expected)


@pytest.mark.soak
def test_a_late_worker_deletes_nothing_that_the_first_one_has_rebuilt(case):
    (case.folder / "a.py").write_text("""
import os, pathlib, time, torch, teson
from accelerate import PartialState
state, labels = PartialState(cpu=True), pathlib.Path("labels.txt")
def wait(condition):
    deadline = time.time() + 4
    while not condition() and time.time() < deadline:
        time.sleep(0.05)
try:
    os.symlink("taken", "early")
    is_late = False
except FileExistsError:
    is_late = True
    wait(labels.exists)
with state.main_process_first():
    labels.unlink(missing_ok=True)
with state.main_process_first():
    if not labels.exists():
        labels.write_text("yes no")
        time.sleep(0.5)
        assert labels.exists()
if not is_late:  # The other worker must not wait for this block.
    with state.main_process_first():
        pass
job, weight = teson.join(), torch.ones((), requires_grad=True)
job.keep(weight=weight)
for _ in job.steps(range(2)):
    job.accumulate(lambda x: (weight * x).backward(), [1, 2])
print("RESULT", labels.read_text())
""")
    run = launch(case, "run", ["a.py"], replicas=2, sets=WAITING)
    assert "RESULT yes no" in run.text() and not run.summary()["failures"], run.text()


def test_a_launcher_is_refused_with_the_command_that_works(case):
    needs("accelerate")
    (case.folder / "a.py").touch()
    for launcher in (
        "accelerate launch --cpu",
        "torchrun --standalone",
        "-m torch.distributed.run",
    ):
        run = launch(case, "run", [*launcher.split(), "a.py", "--rate=1"], status=2)
        assert "`teson launch --replicas N a.py --rate=1`" in run.text(), run.text()
        assert not run.folder.exists()
