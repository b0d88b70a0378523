"""Chooses a module's route as `teson train` does, but in this process and without a run."""

import collections
import json
import os
import pathlib
import sys

from teson.training.models.export.prepare import prepare

SETTINGS = {
    "model.module": "in_process:module",
    "model.averaged": ["*running_mean", "*running_var", "*num_batches_tracked"],
    "data.function": "in_process:batch",
    "train.route": "auto",
    "train.version": 4,
    "train.seed": 1,
    "train.steps": 2,
    "train.compute": "fp32",
    "train.device": "cpu",
    "batch.lanes": 1,
    "batch.microbatches": 1,
    "batch.sequences": 4,
    "batch.sequence_length": 8,
    "cluster.replicas": 1,
    "cluster.shards": 1,
}


def choose_route(module, batch, settings=(), check=(), packed=False):
    """Returns prepare's answer. `batch` is a batch function, or None for `check["tokens"]`."""
    vars(sys.modules[__name__]).update(module=module, batch=batch)
    run = pathlib.Path("in_process").resolve()
    run.mkdir(exist_ok=True)
    settings = {**SETTINGS, "run.dir": str(run), **dict(settings)}
    if batch is None:
        del settings["data.function"]
    config = "\n".join(f"{key} = {json.dumps(value)}" for key, value in settings.items())
    command = [
        pathlib.Path(os.environ["TESON"]).with_name("teson-worker"),
        "check-exported",
        config,
    ]
    request = {
        **dict.fromkeys(["resumes", "keeps_base", "keeps_weights", "last_rows", "obstacle"]),
        "settings": collections.defaultdict(lambda: None, settings),
        "folder": run / "model",
        "packed": packed,
        "first_batches": [0, 1],
        "check": {"command": command, "splits": False, "memory": 4e9, **dict(check)},
    }
    return prepare(request)
