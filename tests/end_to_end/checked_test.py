# ctest: parallel
"""What a run finds out about a Python model and its data. checked_soak.py has more cases."""

import os
import pathlib
import subprocess

import on_device
from harness import TESON, main
from python_test import PACKAGE, PYTHON, needs_python

MODELS = pathlib.Path(__file__).resolve().with_name("checked_models.py")
PLAIN_SGD = [
    "optimizer.method=sgd",
    "optimizer.beta1=0",
    "optimizer.min_ratio=1",
    "optimizer.weight_decay=0",
    "optimizer.clip_norm=0",
]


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


def differences_and_changes_of_state_are_found(case):
    run_python(case, MODELS)


def a_sharded_parameter_that_changes_in_step_2_ends_the_run(case):
    sets = job("ChangesLater", "train.route=hooks", *on_device.mesh(1, 2))
    run = case.train(sets=sets, status=1)
    assert_says(run, "of step 2: the forward pass changes the parameter teacher.weight", "EMA")
    assert len(run.summary()["failures"]) <= 1, run.text()


if __name__ == "__main__":
    main(
        differences_and_changes_of_state_are_found,
        a_sharded_parameter_that_changes_in_step_2_ends_the_run,
    )
