"""Each pair of features of `teson launch` that the feature table allows, and each refusal.

A job has several features and two replicas. Its model and its log must be those of plain Python.
"""

import json
import pathlib

import pytest
import sweeps
from feature_table import Feature, covering, joined, table
from interpreter import needs_transformers
from launching import LOOP, WAITING, assert_close, launch, plain, sha_of
from operating import teson

pytestmark = pytest.mark.forks("transformers")

SCRIPT = pathlib.Path(__file__).parent / "scripts/paired_trainer.py"
WIDE = {"doubles_workers": True}
FEATURES = {
    "shards": Feature(options=("--shards=2",), **WIDE),
    "context": Feature(options=("--context-parallel=2",), **WIDE),
    "tensor": Feature(options=("--tensor-parallel=2",), **WIDE),
    "experts": Feature(
        options=("--shards=2", "--expert-parallel=2"), arguments=("experts",), **WIDE
    ),
    "audits": Feature(sets=("cluster.audit_cost=1",)),
    "in_order": Feature(options=("--in-order",)),
    **{
        name: Feature(arguments=(name,))
        for name in ("lora", "bf16", "checkpointing", "padding", "evaluation")
    },
    # `train_with` and `use` do these.
    **dict.fromkeys(
        ["kill", "resume", "rewind", "branch", "profile", "replay", "export"], Feature()
    ),
}
REFUSED_PAIRS = [("context", "tensor"), ("context", "experts"), ("tensor", "experts")]
# By the beginning of their row: the options of `teson launch`, and a part of the error.
REFUSED = {
    "context or tensor": [
        *((joined(FEATURES, pair, "options"), "parallel") for pair in REFUSED_PAIRS),
        (["--context-parallel=2", "--set=train.router_bias_rate=0.1"], "router_bias_rate"),
    ],
    "pipeline": [(["--set=cluster.pipeline_parallel=2"], "pipeline")],
    "ZeRO-1": [
        (["--shards=2", "--set=cluster.share=gradients"], "cluster.share"),
        (["--set=train.mode=elastic"], "train.mode"),
        (["--set=cluster.fault_tolerance=false"], "cluster.fault_tolerance"),
    ],
    "--start-from": [(["--start-from=s3://bucket/run"], "bucket")],
}
# These refusals need a script or a run of their own.
TESTED_ELSEWHERE = {
    "an operator without": "launch/nondeterminism_test.py",
    "CUDA graphs": "gpu/gpu_launch_test.py",
    "torch.distributed": "launch/main_process_test.py",
    "teson plan": "the jobs with a replay",
}


def train_with(case, names):
    """Trains in as many sessions as the features need. The last has the kill and the profile."""
    sessions = [("run", ["--stop-at=3"])] * ("resume" in names) + [("run", [])]
    sessions += [("run", ["--rewind=2"])] * ("rewind" in names)
    sessions += [("branch", ["--start-from=run:2"])] * ("branch" in names)
    sets = [*WAITING, "checkpoint.every=2", "checkpoint.keep=10", *joined(FEATURES, names, "sets")]
    layout = list(dict.fromkeys(joined(FEATURES, names, "options")))

    def train(name, options, **more):
        command = [SCRIPT, f"{name}-out", *joined(FEATURES, names, "arguments")]
        return launch(case, name, command, replicas=2, sets=sets, options=layout + options, **more)

    for session in sessions[:-1]:
        train(*session)
    name, options = sessions[-1]
    options += ["--profile-steps=5"] * ("profile" in names)
    return train(name, options, inject=["kill:replica=1,step=4"] * ("kill" in names))


def assert_same_weights(found, expected, tolerance):
    import torch
    from safetensors.torch import load_file

    weights = (load_file(*folder.glob("*model.safetensors")) for folder in (found, expected))
    torch.testing.assert_close(*weights, rtol=0, atol=tolerance)


def log_in(folder):
    return json.loads((folder / "trainer_state.json").read_text())["log_history"]


def use(case, names, run, tolerance):
    """Checks the features that are commands, or that leave a file."""
    if "replay" in names:
        assert '"same_bits":true' in teson("replay", run.folder, "--step=5", "--json")
        teson("generate", run.folder, status=2)
    if "export" in names:
        teson("export", f"{run.folder}:4", case.folder / "export")
        assert_same_weights(case.folder / "export", case.folder / "plain/checkpoint-4", tolerance)
    if "profile" in names:
        assert json.loads((run.folder / "profile.json").read_text())["traceEvents"]


@pytest.mark.soak
@pytest.mark.parametrize("names", sweeps.sample(covering(FEATURES, REFUSED_PAIRS, size=9), 3))
def test_features_train_together_as_plain_python_does(case, names):
    needs_transformers()
    run = train_with(case, names)
    assert sha_of(run)
    plain(case, [SCRIPT, "plain", *joined(FEATURES, names, "arguments")])
    found, expected = case.folder / f"{run.folder.name}-out", case.folder / "plain"
    tolerance = 5e-3 if "bf16" in names else 1e-5
    assert_same_weights(found, expected, tolerance)
    assert_close(log_in(found), log_in(expected), tolerance)
    use(case, names, run, tolerance)


@pytest.mark.slow
def test_what_the_table_denies_is_refused_before_workers_start(case):
    rows = [row for row, cells in table("with a script").items() if "refused" in str(cells)]
    assert [row for row in rows if not row.startswith((*REFUSED, *TESTED_ELSEWHERE))] == []
    for options, cause in (each for cases in REFUSED.values() for each in cases):
        run = launch(case, "run", [LOOP], options=options, status=2)
        assert cause in run.text() and not list(run.folder.glob("logs/worker*")), run.text()


@pytest.mark.slow
def test_torchrun_refuses_the_options_that_the_table_denies(case, monkeypatch):
    monkeypatch.chdir(case.folder)
    rows = [row for row, cells in table("with teson torchrun").items() if "refused" in str(cells)]
    options = [word.strip(",") for row in rows for word in row.split() if word.startswith("--")]
    assert len(options) >= 8
    for option in [*options, "--set=checkpoint.dir"]:
        said = teson("torchrun", f"{option}=2", LOOP, status=2)
        assert option.removeprefix("--set=") in said, said
    assert not list(case.folder.glob("teson-runs/*/logs"))
