"""`teson train` on GPUs."""

import os
import subprocess

import on_gpus
import pytest
from baselines import baseline
from harness import TESON
from on_device import mesh
from on_gpus import IS_REAL, PHASES, SCRIPTS, losses_of, needs_real_gpu, sha_of, train

pytestmark = pytest.mark.soak

# On a real GPU, attention has several blocks of keys, whose order could change its bits.
LENGTH = 512 if IS_REAL else 32
JOB = [
    *("model.hidden=256", "model.heads=4", "model.kv_heads=2", f"model.context={LENGTH}"),
    *(f"batch.sequence_length={LENGTH}", "batch.sequences=1", "data.document_masking=false"),
    *("train.steps=12", "optimizer.warmup_steps=2", "optimizer.learning_rate=1e-3"),
    f"train.fused_kernels={str(IS_REAL).lower()}",
]
ALONE = mesh(1, 1)


@baseline
def sha_of_one_worker(case):
    return sha_of(train(case, "one", JOB + ALONE))


@needs_real_gpu("cubin")
def test_the_self_test_passes(case):
    env = os.environ | on_gpus.environment() | {"TMPDIR": str(case.folder)}
    done = subprocess.run(
        [TESON, "devices", "--test"], env=env, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0 and done.stdout.count(": ok\n") == 4, done.stdout + done.stderr


def test_a_second_run_has_the_same_hash(case):
    assert sha_of(train(case, "again", JOB + ALONE)) == sha_of_one_worker(case)


@pytest.mark.parametrize("transport", ["staged", "nccl"])
@pytest.mark.parametrize("share", ["update", "gradients", "weights"])
def test_shards_have_the_same_hash(case, share, transport):
    run = train(case, "run", JOB + mesh(1, 2, share), transport=transport)
    on_gpus.assert_transport(run, transport)
    assert sha_of(run) == sha_of_one_worker(case)


@pytest.mark.parametrize(("shards", "transport"), [(1, "staged"), (1, "nccl"), (2, "nccl")])
def test_a_kill_in_each_phase_keeps_the_hash(case, shards, transport):
    sets, kills = [*JOB, *mesh(2, shards), "checkpoint.every=2"], on_gpus.kills_in(PHASES)
    run = train(case, "run", sets, transport=transport, inject=kills)
    on_gpus.assert_transport(run, transport)
    assert sha_of(run, len(kills)) == sha_of_one_worker(case)


def test_a_resume_on_other_shards_keeps_the_hash(case):
    kill = ["kill:replica=0,step=8"]
    run = train(case, "run", [*JOB, *mesh(1, 2), "checkpoint.every=5"], inject=kill)
    assert run.summary()["steps_lost"] == 2, run.text()
    run = train(case, "run", JOB + mesh(2, 1), arguments=["--rewind=10"])
    assert sha_of(run) == sha_of_one_worker(case)


@pytest.mark.parametrize("kind", ["tensor", "pipeline", "context"])
def test_a_split_follows_one_worker_and_keeps_its_hash_through_a_kill(case, kind):
    job = [*JOB, "batch.microbatches=2", "batch.lanes=2", "model.tied_head=false"]
    split = [*job, f"cluster.{kind}_parallel=2"]
    staged = train(case, "staged", split + ALONE, transport="staged")
    killed = train(case, "killed", split + mesh(2, 1), inject=["kill:replica=1,step=4"])
    assert sha_of(killed, 1) == sha_of(staged)
    assert losses_of(staged) == pytest.approx(losses_of(train(case, "one", job + ALONE)), rel=0.01)


@pytest.mark.parametrize("packs", ["false", "true"])
def test_the_losses_follow_those_of_fp32_on_the_cpu(case, packs):
    job = [*JOB, *ALONE, f"data.document_masking={packs}", "train.steps=6"]
    expected = losses_of(train(case, "cpu", [*job, "train.device=cpu", "train.compute=fp32"]))
    ways = {"fused": ([], 0.01), "unfused": (["train.fused_kernels=false"], 0.01)}
    for name, (sets, tolerance) in (ways | {"fp32": (["train.compute=fp32"], 1e-4)}).items():
        assert losses_of(train(case, name, job + sets)) == pytest.approx(expected, rel=tolerance)


def module(name, route):
    path = SCRIPTS / "modules.py"
    sets = [f"model.module={path}:{name}", f"model.python={on_gpus.PYTHON}", f"train.route={route}"]
    job = [each for each in JOB if not each.startswith("model.")]
    return [*job, *sets, *([f"model.loss={path}:loss"] if name == "Pooling" else [])]


@pytest.mark.parametrize("route", ["hooks", "compiler"])
def test_a_model_of_transformers_keeps_its_hash(case, route):
    job = module("hugging_face", route)
    sharded = train(case, "sharded", job + mesh(1, 2))
    assert sha_of(sharded) == sha_of(train(case, "one", job + ALONE))


@pytest.mark.parametrize("route", ["hooks", "compiler"])
def test_an_operator_without_a_deterministic_kernel_trains_through_a_kill(case, route):
    job = [*module("Pooling", route), "cluster.audit_cost=1"]
    run = train(case, "run", job + mesh(2, 1), inject=["kill:replica=1,step=4"])
    assert sha_of(run, 1) and run.text().count("has no deterministic kernel") == 1, run.text()
    assert losses_of(run)[-1] < losses_of(run)[0]


@pytest.mark.parametrize("kind", ["kill", "stop"])
def test_random_faults_on_nccl_lose_no_step(case, kind):
    count = {"kill": 20, "stop": 10}[kind] if IS_REAL else 2
    job = [*JOB, "train.steps=100000", "optimizer.decay_steps=100", "cluster.heartbeat_ms=300"]
    layout = ["cluster.replicas=3", "cluster.min_replicas=2"]
    run = on_gpus.start_training(case, "run", job + layout)
    on_gpus.strike_at_random(run, kind, count)
    summary = run.stop_after(2).summary()
    assert len(summary["failures"]) >= count and summary["steps_lost"] == 0, run.text()
    expected = train(case, "one", [*job, *ALONE, f"train.steps={summary['steps']}"])
    assert summary["weights_sha256"] == sha_of(expected)
