"""Trains the built-in Llama with tensor, context and pipeline parallelism."""

import array
import math

import on_device
from checkpoint_file import newest
from harness import APART
from on_compiler import ONE_STEP_OF_SGD

JOB = [
    "model.tied_head=false",
    "model.layers=4",
    "model.heads=8",
    "model.kv_heads=4",
    "train.compute=fp32",
    "train.steps=4",
    "optimizer.warmup_steps=2",
    "batch.lanes=4",
    "batch.microbatches=3",
    "batch.sequences=1",
    "batch.sequence_length=32",
    'cluster.buckets=["model.layers.*"]',
]


def mesh(replicas=1, shards=1, tensor=1, context=1, pipeline=1, share="weights"):
    degrees = {"tensor": tensor, "context": context, "pipeline": pipeline}
    sets = [f"cluster.{name}_parallel={degree}" for name, degree in degrees.items()]
    return sets + on_device.mesh(replicas, shards, share)


def on_cpus(case, sets, name=None, apart=False, **arguments):
    name = name or f"run-{len(case.runs)}"
    return case.train(name, sets=JOB + sets, prefix=APART if apart else (), **arguments)


def on_the_device(case, sets, **arguments):
    return on_device.train(case, [*JOB, "train.compute=bf16", *sets], **arguments)


def parameters_of(run):
    meta, stored = newest(run.folder / "checkpoints")
    flat = array.array("f", stored)
    return {p["name"]: flat[p["offset"] :][: p["elements"]] for p in meta["parameters"]}


def assert_gradients_of_one_worker(case, train, sets, meshes):
    """A step of SGD moves each weight by its gradient, and by nothing at the smallest rate."""
    sets = [*ONE_STEP_OF_SGD, "train.compute=fp32", *sets]
    before = parameters_of(train(case, [*sets, *mesh(), "optimizer.learning_rate=1e-30"]))
    alone = parameters_of(train(case, sets + mesh()))
    for each in meshes:
        found = parameters_of(train(case, sets + each))
        assert list(found) == list(alone)
        errors = {
            name: math.dist(found[name], alone[name]) / math.dist(before[name], alone[name])
            for name in alone
        }
        worst = max(errors, key=errors.get)
        print(f"    {each[:3]}: {errors[worst]:.1e} in {worst}", flush=True)
        assert 0 < errors[worst] < 1e-5, (each, errors)
