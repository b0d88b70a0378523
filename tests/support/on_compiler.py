"""Runs the models of zoo.py on the compiler's route."""

import json
import subprocess

import on_device
from interpreter import MODEL_FILES, PYTHON, needs_python, needs_transformers
from on_device import sha_of
from on_hooks import train

ZOO = MODEL_FILES / "zoo.py"
ELEVEN = "nanogpt llama qwen3 lora gpt2 gemma3 mixtral mamba t5 bert vit".split()
TAKE_TARGETS = {"nanogpt", "t5", "bert", "vit", "Convolutional", "WithoutDropout"}
KILL = ["kill:replica=1,step=3"]
ONE_STEP_OF_SGD = [
    "train.steps=1",
    "batch.lanes=2",
    "optimizer.method=sgd",
    "optimizer.learning_rate=1000",  # so that the rounding of the weights does not show
    "optimizer.schedule=wsd",
    "optimizer.warmup_steps=0",
    "optimizer.weight_decay=0",
    "optimizer.clip_norm=0",
]


def job(name, replicas=1, shards=1, share="weights"):
    (needs_python if name in ("nanogpt", "Changeable", "Convolutional") else needs_transformers)()
    return [
        f"model.module={ZOO}:{name}",
        f"model.python={PYTHON}",
        "train.route=auto",
        "train.steps=6",
        "optimizer.warmup_steps=2",
        "batch.lanes=4",
        "batch.sequences=2",
        "batch.sequence_length=32",
        'cluster.buckets=["*.?"]',
        *on_device.mesh(replicas, shards, share),
    ]


def route_of(run):
    return json.loads((run.folder / "model" / "model.json").read_text())["route"]


def one_step(case, name, sets=(), shards=1, **arguments):
    batches = f"data.function={ZOO}:{'pair' if name in TAKE_TARGETS else 'keywords'}"
    return train(case, [*job(name, shards=shards), batches, *ONE_STEP_OF_SGD, *sets], **arguments)


def errors_against_pytorch(runs):
    """`runs`: of one_step, by the model's name."""
    words = [word for name, run in runs.items() for word in (name, run.folder)]
    command = [PYTHON, ZOO.with_name("zoo_reference.py"), *words]
    found = json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)
    for (name, run), errors in zip(runs.items(), found):
        print(f"    {name}: {route_of(run)}, gradient error {errors['gradient']:.1e}", flush=True)
    return dict(zip(runs, found))


def assert_gradients_of_pytorch(runs):
    for name, errors in errors_against_pytorch(runs).items():
        assert errors["gradient"] < 1e-5, (name, errors)
        assert all(error < 1e-6 for error in errors["buffers"]), (name, errors)


def assert_one_hash(case, name, apart=False):
    alone = train(case, job(name))
    assert "route:  compiler" in alone.text(), alone.text()
    sets = job(name, replicas=2, shards=2)
    killed = train(case, sets, apart=apart, inject=KILL)
    assert sha_of(alone) == sha_of(killed, failures=1), name
    print(f"    {name}: {sha_of(alone)[:16]}", flush=True)
