"""What a run finds out about a Python model and its data."""

import collections
import json
import math
import os
import subprocess

import on_device
import pytest
from harness import TESON
from interpreter import MODEL_FILES, PACKAGE, PYTHON, needs, needs_python, needs_transformers
from on_compiler import KILL, route_of
from on_device import sha_of

pytestmark = pytest.mark.forks("torch")

MODELS = MODEL_FILES / "checked_models.py"
PLAIN_SGD = [
    "optimizer.method=sgd",
    "optimizer.beta1=0",
    "optimizer.min_ratio=1",
    "optimizer.weight_decay=0",
    "optimizer.clip_norm=0",
]
MODULES = MODELS.with_name("module_db_models.py")
ON_HOOKS = {
    # Some of their samples read a tensor's value: momentum=None, lengths, or checks of the input.
    *("BatchNorm1d", "BatchNorm2d", "BatchNorm3d", "CTCLoss", "GaussianNLLLoss"),
    *("Transformer", "TransformerEncoder"),
    "LinearCrossEntropyLoss",  # its chunked form is an autograd.Function
    *("RNN", "GRU", "LSTM"),  # they keep a list of their weights up to date in forward
}


def job(name, *sets, batches="batch"):
    needs_python()
    return [
        f"model.module={MODELS}:{name}",
        f"data.function={MODELS}:{batches}",
        f"model.python={PYTHON}",
        "train.route=auto",
        "train.steps=6",
        "optimizer.warmup_steps=0",
        *on_device.mesh(1, 1),
        *sets,
    ]


def run_python(case, *arguments):
    needs_python()
    paths = {"PYTHONPATH": f"{PACKAGE}:{MODELS.parent}", "TESON": str(TESON.absolute())}
    subprocess.run([PYTHON, *arguments], cwd=case.folder, env=os.environ | paths, check=True)


def assert_says(run, *words):
    assert all(each in run.text() for each in words), run.text()


@pytest.mark.slow
def test_differences_and_changes_of_state_are_found(case):
    run_python(case, MODELS)


def test_a_sharded_parameter_that_changes_in_step_2_ends_the_run(case):
    sets = job("ChangesLater", "train.route=hooks", *on_device.mesh(1, 2))
    run = case.train(sets=sets, status=1)
    assert_says(run, "of step 2: the forward pass changes the parameter teacher.weight", "EMA")
    assert len(run.summary()["failures"]) <= 1, run.text()


@pytest.mark.soak
def test_a_difference_is_refused_where_hooks_are_no_choice(case):
    split = ["cluster.tensor_parallel=2", 'model.column_parallel=["layers.0"]']
    for name, sets in (("compiler", ["train.route=compiler"]), ("split", split)):
        run = case.train(name, sets=job("Planted", *sets), status=2)
        assert_says(run, "the compiled gradient of a differs from eager PyTorch's")


@pytest.mark.soak
def test_a_check_that_crashes_takes_hooks(case):
    run = case.train(sets=job("CrashesInTheCheck"))
    assert_says(run, "route:  hooks, because its check failed", "signal 9")


@pytest.mark.soak
def test_only_a_new_run_is_compared(case):
    assert_says(case.train(sets=job("Net")), "check:  loss and gradients on a first batch match")
    assert "check:" not in case.train(sets=job("Net", "train.steps=8")).text()


@pytest.mark.soak
def test_a_changed_parameter_is_refused_on_every_mesh(case):
    for name, sets, environment in (
        ("replicas", on_device.mesh(2, 1), {}),
        ("gradients", on_device.mesh(1, 2, "gradients"), {}),
        ("device", ["train.device=cuda", *on_device.mesh(1, 2)], on_device.environment()),
    ):
        run = case.train(name, sets=job("ChangesLater", *sets), env=environment, status=1)
        assert_says(run, "the forward pass changes the parameter teacher.weight")


@pytest.mark.soak
def test_a_teacher_in_buffers_follows_the_student_and_survives_a_kill(case):
    sets = job("BufferTeacher", 'model.averaged=["teacher.*"]', "optimizer.learning_rate=0.1")
    sets += PLAIN_SGD
    for route in ("compiler", "hooks"):
        alone = case.train(route, sets=[*sets, f"train.route={route}"])
        again = [*sets, f"train.route={route}", *on_device.mesh(2, 2)]
        assert sha_of(alone) == sha_of(case.train(f"{route}2", sets=again, inject=KILL), failures=1)
    script = "import checked_models as m; m.assert_teacher_of_pytorch('compiler', 'hooks')"
    run_python(case, "-c", script)


@pytest.mark.soak
def test_edited_initial_values_count_until_the_first_checkpoint(case):
    sets = job("Gain", "train.steps=12")
    assert route_of(case.train(sets=sets, env={"GAIN": "0"}, status=1)) == "compiler"
    mended = case.train(sets=sets, env={"GAIN": "1"}).summary()
    assert mended["weights_sha256"] == sha_of(case.train("new", sets=sets, env={"GAIN": "1"}))


@pytest.mark.soak
def test_a_planted_difference_takes_hooks_and_a_skipped_batch_is_not_read(case):
    run = case.train(sets=job("Planted", 'data.skip_batches=["3"]', batches="batch_3_raises"))
    assert_says(run, "route:  hooks, because the compiled gradient of a differs")


@pytest.mark.soak
def test_an_iterator_in_a_batch_function_is_blamed(case):
    run = case.train(sets=job("Net", "train.route=hooks", batches="from_an_iterator"), status=2)
    assert_says(run, "the data differed", "do not read from an iterator")


@pytest.mark.soak
def test_a_batch_that_raises_is_named(case):
    run = case.train(sets=job("Net", batches="batch_3_raises"), status=2)
    assert_says(run, "batch 3 (step=2,", "cannot decode the image", 'add "3" to data.skip_batches')


@pytest.mark.soak
@pytest.mark.forks("transformers")
def test_rope_that_follows_the_length_has_the_losses_of_a_fresh_model(case):
    needs_transformers()
    models = MODELS.with_name("rope_models.py")
    run_python(case, models)
    for name in ("longrope", "dynamic"):
        sets = [*job(name), f"model.module={models}:{name}", f"data.function={models}:batch"]
        run = case.train(name, sets=[*sets, "optimizer.learning_rate=1e-20"])
        expected = map(float, (case.folder / f"{name}.txt").read_text().split())
        pairs = [(line["loss"], loss) for line, loss in zip(run.lines("metrics.jsonl"), expected)]
        assert len(pairs) == 6 and all(math.isclose(*pair, rel_tol=1e-5) for pair in pairs), pairs


def train_modules(case):
    """Returns each one's route. Those of one route are trained in one job."""
    needs_python()
    needs("expecttest")
    run_python(case, MODULES, "choose")
    routes = json.loads((case.folder / "routes.json").read_text())
    counts = collections.Counter(routes.values())
    for route in counts:
        sets = [f"model.module={MODULES}:Together('{route}.pt')", f"data.function={MODULES}:batch"]
        sets += [*PLAIN_SGD, "optimizer.learning_rate=0.01", "train.steps=3", "batch.lanes=1"]
        assert route_of(case.train(route, sets=job("", *sets), seconds=600)) == route
        run_python(case, MODULES, "compare", route)
    print(f"    {dict(counts)}")
    return routes


@pytest.mark.soak
def test_every_module_has_the_losses_and_weights_of_pytorch(case):
    routes = train_modules(case)
    on_hooks = {name for name, route in routes.items() if route == "hooks"}
    assert len(routes) > 100 and on_hooks <= ON_HOOKS, on_hooks - ON_HOOKS
