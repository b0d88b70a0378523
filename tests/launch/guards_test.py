"""Guarded blocks give plain Python's result, whatever the script's variables are called."""

import string

import pytest
from launching import WAITING, WARNING, launch, plain

pytestmark = [pytest.mark.soak, pytest.mark.forks("torch")]

HELPERS = """
factor = 1.0
def double():
    global factor
    factor *= 2
def scaled(x):
    return factor * x
def shrink(module):
    module.weight.data *= 0.5
def decay(optimizer):
    optimizer.param_groups[0]["lr"] /= 2
def note(*words):
    with open("ledger", "a") as file:
        print(*words, file=file)
"""
SCRIPT = string.Template("""
import os, torch, teson
import torch.distributed as $dist
from helpers import decay, double, note, scaled, shrink

def $is_main():
    if not $dist.is_initialized():
        return True
    return $dist.get_rank() == 0

def $round_off($parameter):
    $parameter.bfloat16().float()

torch.manual_seed(0)
$rank = int(os.environ.get("LOCAL_RANK", -1))
$adapters = 0
$job, $model, $rows = teson.join(), torch.nn.Linear(4, 1), [3.0, 1.0, 2.0, 4.0]
$optimizer = torch.optim.SGD($model.parameters(), 0.01)
if $rank == -1 or $rank == 0:
    note("pair")
if $rank != -1 and $adapters == 0:
    note("distributed")
if $is_main():
    note("helper")
if $is_main():
    $rows.sort()
if $is_main():
    double()
if $is_main():
    for $group in $optimizer.param_groups:
        $group["lr"] /= 2
if $is_main():
    $model.half().float()
    note("converted")
$job.keep(model=$model, optimizer=$optimizer)
for $row in $job.steps($rows * 2):
    $job.accumulate(lambda x: scaled($model(x)).sin().sum().backward(), $row * torch.randn(2, 4))
    $optimizer.step()
    $optimizer.zero_grad()
    if $is_main():
        $in_loop($model)
if $is_main():
    shrink($model)
    note($model.weight.tolist())
""")
NAMES = "dist is_main round_off rank adapters job model rows optimizer group row".split()
USUAL = {name: name for name in NAMES} | {"parameter": "model"}
NAMINGS = {
    "usual": USUAL,
    "meaningless": {name: f"v{number}" for number, name in enumerate(USUAL)},
    "misleading": USUAL | dict(model="log", rows="model", rank="trainer", adapters="lora_rank"),
}


def write_script(case, names, in_loop):
    (case.folder / "helpers.py").write_text(HELPERS)
    (case.folder / "a.py").write_text(text := SCRIPT.substitute(names, in_loop=in_loop))
    return text


@pytest.mark.parametrize("naming", NAMINGS)
def test_renaming_variables_changes_no_outcome(case, naming):
    write_script(case, NAMINGS[naming], in_loop=NAMINGS[naming]["round_off"])
    ledger = case.folder / "ledger"
    plain(case, ["a.py"])
    expected = ledger.read_text()
    assert expected.startswith("pair\nhelper\nconverted\n[[")
    ledger.unlink()
    kill = ["kill:replica=0,step=3"]
    text = launch(case, "run", ["a.py"], replicas=2, sets=WAITING, inject=kill).text()
    assert ledger.read_text() == expected and "is back" in text, text


def test_every_comparison_that_singles_out_rank_0_is_a_guard(case):
    others = ["rank", "rank > 0", "rank >= 1", "1 <= rank", "rank != 0", "not rank < 1"]
    lines = ["import os, torch, teson", "from helpers import note"]
    lines += ["rank, size = int(os.environ.get('RANK', 0)), int(os.environ.get('WORLD_SIZE', 1))"]
    lines += ["if rank >= size:\n    raise ValueError"]
    for number, test in enumerate(others):
        lines += [f"def write_{number}():\n    if {test}:\n        return\n    note({test!r})"]
    lines += ["job, weight = teson.join(), torch.ones((), requires_grad=True)"]
    lines += ["job.keep(weight=weight)", "for _ in job.steps(range(2)):"]
    lines += ["    job.accumulate(lambda x: (weight * x).backward(), [1, 2])"]
    lines += [f"write_{number}()" for number in range(len(others))]
    (case.folder / "helpers.py").write_text(HELPERS)
    (case.folder / "a.py").write_text("\n".join(lines))
    launch(case, "run", ["a.py"], replicas=2, sets=WAITING)
    assert (case.folder / "ledger").read_text().splitlines() == others


@pytest.mark.parametrize("change", ["weights", "rate"])
def test_a_change_that_the_others_miss_in_a_loop_is_named_and_then_repeated(case, change):
    helper, name = {
        "weights": ("shrink", "model.weight"),
        "rate": ("decay(optimizer), id", "group['lr']"),  # The script has that name for it.
    }[change]
    guard = "    if is_main()"
    script = write_script(case, USUAL, in_loop=helper)
    line = script.splitlines().index(f"{guard}:") + 1
    (case.folder / "a.py").write_text(script.replace(guard, f"{guard} and row == 3"))
    ledger = case.folder / "ledger"
    plain(case, ["a.py"])
    weights = ledger.read_text().splitlines()[-1]
    ledger.unlink()

    # Different tensors cause a rollback. Any other difference ends the run.
    status = int(change == "rate")
    text = launch(case, "run", ["a.py"], replicas=2, sets=WAITING, status=status).text()
    assert f"the guard at a.py:{line} is in a loop" in text, text
    assert f"but it changes `{name}`" in text, text
    if status:
        launch(case, "run", ["a.py"], replicas=2, sets=WAITING)
    assert ledger.read_text().splitlines()[-1] == weights


@pytest.mark.forks("transformers")
def test_a_guard_that_only_sets_up_logging_is_silent_and_a_registration_runs_once(case):
    (case.folder / "helpers.py").write_text(HELPERS + "def register_model(): note('registered')")
    (case.folder / "a.py").write_text("""
import os, torch, transformers, teson, helpers
rank = int(os.environ.get("RANK", 0))
if rank == 0:
    transformers.logging.set_verbosity_info()
if rank == 0:
    size = int(helpers.scaled(2))
job, weight = teson.join(), torch.ones((), requires_grad=True)
job.keep(weight=weight)
for _ in job.steps(range(size)):
    job.accumulate(lambda x: (weight * x).backward(), [1, 2])
if rank == 0:
    helpers.register_model()
    os.system("echo uploaded >>ledger")
""")
    text = launch(case, "run", ["a.py"], replicas=2, sets=WAITING).text()
    assert (case.folder / "ledger").read_text().split() == ["registered", "uploaded"]
    assert len(WARNING.findall(text)) == 1, text
    assert "the guard at a.py:6 is true on every worker, since it sets `size`" in text, text


def test_a_method_that_is_only_named_like_a_loggers_is_observed(case):
    script = write_script(case, USUAL, in_loop="log.info")
    (case.folder / "a.py").write_text("import helpers as log" + script)
    (case.folder / "helpers.py").write_text(HELPERS + "def info(module): double()")
    text = launch(case, "run", ["a.py"], replicas=2, sets=[*WAITING, "cluster.audit_cost=0"]).text()
    assert "is skipped by the other workers, but it changes `log.factor`" in text, text


def test_a_block_that_first_acts_at_its_third_visit_is_repeated(case):
    (case.folder / "helpers.py").write_text(HELPERS)
    (case.folder / "a.py").write_text("""
import os, torch, teson
from helpers import double, scaled
job, weight = teson.join(), torch.ones((), requires_grad=True)
job.keep(weight=weight)
rows = [1, 10]
for epoch in range(3):
    if int(os.environ.get("RANK", 0)) == 0 and epoch == 2:
        double()
    if int(os.environ.get("RANK", 0)) == 0:
        rows.reverse()
        if epoch == 2:
            os.system("echo once >>ledger")
        rows.reverse()
    for _ in job.steps(range(1)):
        job.accumulate(lambda x: scaled(weight * x).backward(), rows)
print("RESULT", weight.grad.item())
""")
    assert "RESULT 44.0" in launch(case, "run", ["a.py"], replicas=2, sets=WAITING).text()
    assert (case.folder / "ledger").read_text().split() == ["once"]


def test_a_new_leader_has_the_tracker_that_a_helper_has_opened(case):
    (case.folder / "wandb.py").write_text("""
import os, types
def init(mode="online", **_):
    os.environ["MODE"] = mode  # out of the census's sight, like the state of the real library
    return run
def log(step):
    with open(os.environ["MODE"], "a") as file:
        print(step, file=file)
run = types.SimpleNamespace(config={}, finish=print)
""")
    (case.folder / "helpers.py").write_text("import wandb\ndef anything(): wandb.init()")
    (case.folder / "a.py").write_text("""
import os, torch, teson, helpers, wandb
if int(os.environ.get("RANK", 0)) == 0:
    helpers.anything()
job, weight = teson.join(), torch.ones((), requires_grad=True)
job.keep(weight=weight)
for step in job.steps(range(10)):
    job.accumulate(lambda x: (weight * x).backward(), [1, 2])
    job.once(lambda: wandb.log(step))
""")
    kills = ["kill:replica=0,step=3", "kill:replica=1,step=7"]
    launch(case, "run", ["a.py"], replicas=2, sets=WAITING, inject=kills)
    assert (case.folder / "online").read_text().split() == list("0123456789")
