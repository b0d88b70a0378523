"""Runs the models of expert_models.py, by `teson train` and by `teson launch`."""

import json

import launching
import on_hooks
from interpreter import MODEL_FILES, needs_transformers

MODELS = MODEL_FILES / "expert_models.py"
SCRIPT = launching.SCRIPTS / "experts.py"


def job(name, shards=1, degree=None, replicas=1):
    needs_transformers()
    sets = [*on_hooks.job(name, replicas, shards), f"model.module={MODELS}:{name}"]
    return sets + [f"cluster.expert_parallel={degree}"] * bool(degree)


def launch(case, cases, shards=1, degree=None, name=None, options=(), **arguments):
    """Returns the run, with `results` and their `traffic` by case."""
    needs_transformers()
    name = name or f"run-{len(case.runs)}"
    options = [f"--shards={shards}", *options] + [f"--expert-parallel={degree}"] * bool(degree)
    status, path = arguments.pop("status", 0), case.folder / f"{name}.json"
    run = launching.start(case, name, [SCRIPT, path, *cases], options=options, **arguments)
    assert run.wait(600).status == status, run.text()[-4000:]
    run.results = json.loads(path.read_text()) if path.exists() else {}
    run.traffic = {key: each.pop("traffic") for key, each in run.results.items()}
    return run


def figures(run):
    """All that a step's record says of its arithmetic."""
    names = ("loss", "gradient_norm", "router_aux_loss", "expert_load_max", "expert_load_min")
    return {x["step"]: [x.get(name) for name in names] for x in run.lines("metrics.jsonl")}
