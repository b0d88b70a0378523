"""Each pair of features of `teson train`, for each kind of model that the feature table allows.

A job has several features and two replicas. It must match one replica that has only those of the
features that change the result.
"""

import json

import on_device
import pytest
import sweeps
from baselines import baseline
from feature_table import Feature, covering, joined, row_of, table
from harness import TESON, TINY
from interpreter import MODEL_FILES, PYTHON, needs_transformers
from operating import teson

pytestmark = pytest.mark.forks("transformers")

ROWS = table("built-in")
ZOO = MODEL_FILES / "zoo.py"
IN_PYTHON = [f"model.module={ZOO}:ungrouped_llama", f"model.python={PYTHON}"]
IN_CPP = TESON.with_name("example_own_model")
KINDS = {
    "built-in": ("built-in", ["model.tied_head=false", "model.kv_heads=4"]),
    # On GPUs, a C++ module would run eagerly in some of the jobs, and so round differently.
    "cpp": ("C++ module", [f"model.module={IN_CPP}", "train.engine=graph"]),
    "compiled": ("Python, compiled", [*IN_PYTHON, "train.route=compiler"]),
    "hooks": ("Python, hooks", [*IN_PYTHON, "train.route=hooks"]),
}
JOB = [
    *("train.steps=6", "batch.sequences=1", "batch.sequence_length=16", "batch.microbatches=2"),
    *("optimizer.schedule=constant", "optimizer.warmup_steps=0"),
    *("checkpoint.every=2", "checkpoint.keep=10"),
]
SHARDS, WIDE = "cluster.shards=2", {"doubles_workers": True}
FEATURES = {
    "zero1": Feature(None, (SHARDS, "cluster.share=update"), **WIDE),
    "zero2": Feature("ZeRO-2", (SHARDS, "cluster.share=gradients"), **WIDE),
    "zero3": Feature("ZeRO-2", (SHARDS, "cluster.share=weights"), **WIDE),
    "tensor": Feature("model par", ("cluster.tensor_parallel=2",), changes="rounding", **WIDE),
    "context": Feature("model par", ("cluster.context_parallel=2",), changes="rounding", **WIDE),
    "pipeline": Feature("model par", ("cluster.pipeline_parallel=2",), **WIDE),
    "recompute": Feature("full activation", ("train.recompute=full",)),
    "masking": Feature("SFT", ("data.document_masking=true",), changes="result"),
    "lora": Feature("LoRA", ("lora.rank=4",), changes="result"),
    "batches": Feature("a loss or", (f"data.function={ZOO}:keywords",), changes="result"),
    "bf16": Feature(sets=("train.compute=bf16",), changes="result"),
    "gpu": Feature(sets=("train.device=cuda",), changes="result"),
    "muon": Feature(sets=("optimizer.method=muon",), changes="result"),
    "audits": Feature(sets=("cluster.audit_cost=1",)),
    "validation": Feature(sets=("train.evaluate_batches=1",)),
    "profile": Feature(options=("--profile-steps=5",)),
    # `train_with` and `use` do these.
    **dict.fromkeys(["kill", "resume", "rewind", "branch", "replay"], Feature()),
    "export": Feature("export"),
    "plan": Feature("teson plan"),
}
# No pair has these. The overlap is in every job, and a memory check precedes it.
OTHER_ROWS = {
    "overlapped": None,
    "a memory check": None,
    "teson graph": ["graph"],
    "--debug": ["train", "--debug"],
}
# The pairs that the manual rules out, with a part of the error.
REFUSED = {("tensor", "muon"): "muon", ("context", "muon"): "muon"}


def cell(kind, row):
    return row_of(ROWS, row)[KINDS[kind][0]] if row else "yes"


def jobs_of(kind):
    """With "via transformers", the model becomes one of the Python kinds."""
    cells = {name: cell(kind, each.row) for name, each in FEATURES.items()}
    allowed = [name for name in FEATURES if cells[name] not in ("no", "via transformers")]
    if kind == "cpp":  # The example has dropout, which model parallelism does not support.
        allowed = [name for name in allowed if FEATURES[name].row != "model par"]
    return [(kind, job) for job in covering({x: FEATURES[x] for x in allowed}, REFUSED, size=8)]


def sets_of(kind, names):
    if "Python" in KINDS[kind][0]:
        needs_transformers()
    return [*KINDS[kind][1], *JOB, *joined(FEATURES, names, "sets")]


def set_options(sets):
    return [f"--set={text}" for text in sets]


def train(case, kind, names, name, sets=(), arguments=(), **more):
    sets = [*sets_of(kind, names), *sets]
    return case.train(name, sets=sets, arguments=arguments, **more)


def train_with(case, kind, names):
    """Trains in as many sessions as the features need. The last has the kill and the profile."""
    sessions = [("run", ["--steps=3"])] * ("resume" in names) + [("run", [])]
    sessions += [("run", ["--rewind=2"])] * ("rewind" in names)
    sessions += [("branch", ["--start-from=run:2"])] * ("branch" in names)
    sets = ["cluster.min_replicas=2"]
    for name, arguments in sessions[:-1]:
        train(case, kind, names, name, sets, arguments)
    name, arguments = sessions[-1]
    arguments += joined(FEATURES, names, "options")
    kills = ["kill:replica=1,step=4"] * ("kill" in names)
    return train(case, kind, names, name, sets, arguments, inject=kills)


def outcome_of(run):
    summary = run.summary()
    assert summary["status"] == "completed" and not summary["faults_unfired"], run.text()
    return summary["weights_sha256"], run.lines("metrics.jsonl")[-1]["loss"]


@baseline
def outcome_of_one_replica(case, kind, *names):
    run = train(case, kind, names, f"one-{len(case.runs)}", ["cluster.replicas=1"])
    return json.dumps(outcome_of(run))


def use(case, kind, names, run):
    """Checks the features that are commands, or that leave a file."""
    if "replay" in names:
        assert '"same_bits":true' in teson("replay", run.folder, "--step=5", "--json")
    if "export" in names:
        teson("export", run.folder, case.folder / "export")
        assert list((case.folder / "export").glob("*.safetensors"))
    if "plan" in names:
        plan = teson("plan", TINY, "--json", *set_options(sets_of(kind, names)))
        assert json.loads(plan.splitlines()[0])["peak_bytes_per_rank"] > 0
    if "profile" in names:
        assert json.loads((run.folder / "profile.json").read_text())["traceEvents"]


@pytest.mark.soak
@pytest.mark.parametrize(
    ("kind", "names"), [each for kind in KINDS for each in sweeps.sample(jobs_of(kind), 3)]
)
def test_features_train_together_as_one_worker_does(case, monkeypatch, kind, names):
    for name, value in on_device.environment().items() if "gpu" in names else ():
        monkeypatch.setenv(name, value)
    run = train_with(case, kind, names)
    sha, loss = outcome_of(run)

    def reference(*changes):
        kept = [name for name in names if FEATURES[name].changes in changes]
        return json.loads(outcome_of_one_replica(case, kind, *kept))

    assert sha == reference("result", "rounding")[0]
    assert loss == pytest.approx(reference("result")[1], rel=2e-3 if "bf16" in names else 1e-5)
    use(case, kind, names, run)


@pytest.mark.slow
@pytest.mark.parametrize("pair", REFUSED)
def test_a_pair_that_cannot_work_is_refused(case, pair):
    run = train(case, "built-in", pair, "run", status=2)
    assert REFUSED[pair] in run.text() and not list(run.folder.glob("logs/worker*")), run.text()


@pytest.mark.slow
def test_every_row_of_the_table_is_tested():
    known = {each.row for each in FEATURES.values() if each.row} | OTHER_ROWS.keys()
    assert [row for row in ROWS if not row.startswith(tuple(known))] == []


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_what_the_table_denies_is_refused_before_workers_start(case, kind):
    for name, feature in FEATURES.items():
        if cell(kind, feature.row) == "no" and feature.sets:
            run = train(case, kind, [name], name, status=2)
            key = feature.sets[0].partition("=")[0]
            assert key in run.text() and not list(run.folder.glob("logs/worker*")), run.text()
    for row, words in (OTHER_ROWS | {"teson plan": ["plan"]}).items():
        if words and cell(kind, row) == "no":
            teson(*words, TINY, *set_options(sets_of(kind, [])), status=2)
