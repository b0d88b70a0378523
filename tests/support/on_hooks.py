"""Runs the models of hook_models.py on the hooks route."""

import json
import subprocess

import on_device
from harness import APART
from interpreter import MODEL_FILES, PYTHON, needs_python

MODELS = MODEL_FILES / "hook_models.py"
KILL = ["kill:replica=1,step=3"]
ONE_STEP_OF_SGD = [
    "train.steps=1",
    "optimizer.method=sgd",
    "optimizer.learning_rate=8",
    "optimizer.schedule=wsd",
    "optimizer.warmup_steps=0",
    "optimizer.weight_decay=0",
    "optimizer.clip_norm=0",
]


def job(name, replicas=1, shards=1, share="weights"):
    needs_python()
    return [
        f"model.module={MODELS}:{name}",
        f"model.loss={MODELS}:loss",
        f"data.function={MODELS}:batch",
        f"model.python={PYTHON}",
        "train.route=hooks",
        "train.compute=fp32",
        "train.seed=7",
        "train.steps=6",
        "optimizer.warmup_steps=2",
        "batch.lanes=4",
        "batch.microbatches=2",
        'cluster.buckets=["layers.?", "layers.??", "model.layers.?"]',
        *on_device.mesh(replicas, shards, share),
    ]


def train(case, sets, apart=False, **arguments):
    name = f"run-{len(case.runs)}"
    return case.train(name, sets=sets, prefix=APART if apart else (), seconds=180, **arguments)


def assert_gradient_of_pytorch(name, run, compute="fp32", models=MODELS):
    command = [PYTHON, models, name, run.folder / "checkpoints", compute]
    done = subprocess.run(command, stdout=subprocess.PIPE, cwd=run.folder.parent, check=True)
    errors = json.loads(done.stdout)
    worst = max(errors, key=errors.get)
    print(f"{name}: gradient error {errors['all']:.1e}, at most {errors[worst]:.1e} in {worst}")
    assert errors["all"] < 1e-5 and errors[worst] < 1e-4, errors
