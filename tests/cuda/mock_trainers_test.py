"""TRL's trainers on mock GPUs, with each `optim` and with vLLM. `make check-cuda` runs them."""

import itertools
import json
import os
import re
import subprocess

import launching
import pytest
from interpreter import PACKAGE
from launching import sha_of
from on_mock_gpus import FOLDER, PYTHON, SCRIPTS, SHARDS, WAITING, environment, launch
from sweeps import sample
from vllm_server import Server

pytestmark = [pytest.mark.soak, pytest.mark.forks("trl_for_mock_gpus")]

TRAINERS, VLLM = SCRIPTS / "trainers.py", SCRIPTS.parent / "vllm_stand_in"
OLDER_TRL = FOLDER.parent / "older_trl"
# All but those for XLA and NPUs, and adamw_anyprecision, whose torchdistx needs torch 1.
OPTIMS = """schedule_free_adamw paged_adamw_8bit stable_adamw schedule_free_radam adafactor
adamw_torch_fused schedule_free_sgd adamw_torch adamw_8bit sgd adagrad rmsprop paged_adamw_32bit
ademamix ademamix_8bit lion_8bit lion_32bit rmsprop_bnb rmsprop_bnb_8bit rmsprop_bnb_32bit
adamw_bnb_8bit paged_ademamix_32bit paged_ademamix_8bit paged_lion_32bit paged_lion_8bit""".split()
REFUSED = """adamw_torch_4bit adamw_torch_8bit galore_adamw galore_adamw_8bit galore_adafactor
galore_adamw_layerwise galore_adamw_8bit_layerwise galore_adafactor_layerwise lomo adalomo
apollo_adamw apollo_adamw_layerwise grokadamw""".split()


PATHS = {"PYTHONPATH": f"{PACKAGE}:{VLLM}:{FOLDER / 'optimizers'}", "PYTHONHASHSEED": "0"}
JOBS = list(itertools.product(("sft", "dpo", "grpo"), ("lora", "qlora", "fp16")))


def variables():
    return os.environ | environment() | launching.ENVIRONMENT | PATHS


@pytest.fixture
def train(case):
    """A function that launches trainers.py with these features."""

    def launch_trainer(name, features, sets=(), env=None, **options):
        options["controls"] = {"gpus": 16}  # Tests that run side by side share none.
        return launch(case, name, [TRAINERS, *features], sets, env=PATHS | (env or {}), **options)

    return launch_trainer


def keeps_one_hash(train, features):
    """Replicas lose one and stop. Shards go on, lose one, and resume from their own checkpoint."""
    name = "-".join(features)
    alone = train(f"{name}-alone", features)
    assert alone.lines("metrics.jsonl")[-1]["gradient_norm"] > 0
    kill = ["kill:replica=0,step=2,phase=reduce"]
    first = train(name, features, WAITING, replicas=2, inject=kill, options=["--steps=5"])
    assert "is back" in first.text(), first.text()
    kill = ["kill:replica=0,step=8"]
    last = train(name, features, ["checkpoint.every=1"], inject=kill, options=SHARDS)
    assert sha_of(last) == sha_of(alone) and "differs" not in first.text() + last.text(), name


@pytest.mark.parametrize("optim, job", sample(zip(OPTIMS, itertools.cycle(JOBS)), 3))
def test_every_optim_keeps_one_hash(case, optim, job, train):
    """The nine combinations of trainer and precision take turns."""
    keeps_one_hash(train, [*job, f"optim={optim}"])


def test_the_rest_is_refused_before_the_first_update(case, train):
    refused = {optim: [f"optim={optim}"] for optim in REFUSED}
    refused |= {'"server"': ["grpo", "vllm", "colocate"], "rollout_func": ["grpo", "vllm", "own"]}
    for number, (word, features) in enumerate(refused.items()):
        run = train(str(number), features, status=2, env=Server().environment)
        assert re.search(f"{word}.*teson torchrun", run.text()), run.text()
        assert not run.lines("metrics.jsonl")


@pytest.mark.cold
@pytest.mark.parametrize("features", sample([["grpo", "vllm"], ["rloo", "vllm", "lora"]], 1))
def test_trl_1_20_sends_weights_from_any_leader(case, features, train):
    if not OLDER_TRL.exists():
        pytest.skip("TRL 1.20 is not installed; run make check-cuda")
    older = {"PYTHONPATH": f"{OLDER_TRL}:{PATHS['PYTHONPATH']}"}
    calm, server = Server(), Server(kills=[("update", 1), ("rollout", 7)])
    alone = train(f"{features[0]}-alone", features, env=older | calm.environment)
    layout = dict(replicas=2, options=SHARDS, env=older | server.environment)
    run = train(features[0], features, WAITING, **layout)
    assert sha_of(run) == sha_of(alone) and run.summary()["steps_lost"] == 0
    assert server.rollouts == calm.rollouts and len(server.trainers) == 3
    assert len(dict(calm.rollouts)) == 9  # before each step, and for the last evaluation
    # Plain TRL's first step has the same rollouts, and the same figures up to rounding.
    env, command = variables() | older | (plain := Server()).environment, [TRAINERS, *features]
    env["CUDA_VISIBLE_DEVICES"] = "0"
    env.pop("TESON_TEST_FORKS", None)
    text = subprocess.check_output([PYTHON, *command], env=env, cwd=case.folder, text=True)
    assert plain.rollouts[0] == calm.rollouts[0]
    assert [each[1] for each in plain.rollouts] == [each[1] for each in calm.rollouts]
    lines = (map(json.loads, re.findall("FIRST (.*)", each)) for each in (run.text(), text))
    launching.assert_close(*map(list, lines), 1e-3)


@pytest.mark.cold
@pytest.mark.parametrize("way", sample(["adapter", "engine", "older_vllm"], 1))
def test_trl_1_21_sends_weights_from_any_leader(case, way, train):
    has_lora = way == "adapter"
    features = ["grpo", "vllm", *["lora"] * has_lora]
    env = {"STAND_IN_VLLM": "0.32.0" if way == "older_vllm" else "0.35.0"}
    calm = Server(has_lora=has_lora)
    server = Server(has_lora=has_lora, kills=[("update", 2)])
    alone = train("alone", features, env=env | calm.environment)
    run = train("run", features, WAITING, replicas=2, options=SHARDS, env=env | server.environment)
    assert not server.kills and "is back" in run.text(), run.text()
    assert sha_of(run) == sha_of(alone) and run.summary()["steps_lost"] == 0
    assert server.rollouts == calm.rollouts and len(dict(calm.rollouts)) == 9
    assert len(server.trainers) == (0 if has_lora else 2)


def test_random_rollouts_are_made_once(case, train):
    server, kill = Server(is_random=True), ["kill:replica=0,step=2,phase=vote"]
    job = dict(features=["grpo", "vllm"], env=server.environment)
    sets = [*WAITING, "cluster.audit_cost=1"]
    run = train("run", **job, sets=sets, replicas=2, inject=kill, options=["--steps=5"])
    assert "is back" in run.text(), run.text()
    assert len(server.rollouts) == 5 + 2  # steps, and batches of the evaluation
    # The steps that a rollback has lost get new rollouts, which the witness must allow.
    sets = ["checkpoint.every=3", "checkpoint.interval=off"]
    run = train("alone", **job, sets=sets, inject=["kill:replica=0,step=6"])
    assert sha_of(run) and "Training goes on" in run.text(), run.text()


@pytest.mark.waits
def test_a_slow_rollout_is_no_hang(case, train):
    sets, env = [*WAITING, "cluster.heartbeat_ms=200"], Server(first_seconds=135).environment
    run = train("run", ["grpo", "vllm"], sets, replicas=2, env=env)
    assert sha_of(run) and not run.summary()["failures"], run.text()


def test_fsdp_and_deepspeed_settings_shard_over_a_nodes_gpus(case, train):
    (case.folder / "zero.json").write_text('{"zero_optimization": {"stage": 3}}')
    (case.folder / "job.yaml").write_text("fsdp: true\n")
    unsharded = sha_of(train("unsharded", ["--fsdp"], replicas=1))
    for word, shards in (
        ("--fsdp", 2),
        ("--deepspeed=zero.json", 2),
        ("job.yaml", 2),
        ("x", 1),
    ):
        run = train(f"run{word}", [word], replicas=None, options=["--gpus-per-node=2"])
        config = (run.folder / "config.toml").read_text()
        assert f"\nshards = {shards}" in config and f"\nreplicas = {2 // shards}" in config
        assert ("--shards 2 takes the place" in run.text()) == (shards == 2), run.text()
        # Only a script that asks for FSDP or DeepSpeed gets bf16 activations.
        assert (sha_of(run) == unsharded) == (word != "x")
