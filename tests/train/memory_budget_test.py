"""A GPU that is short of memory recomputes blocks and offloads sums, and keeps its bits."""

import re

import pytest
from baselines import baseline
from curves import distance_of_curves
from harness import TINY
from on_device import SETS, mesh, plan, sha_of, teson, train
from sweeps import IS_WHOLE

pytestmark = pytest.mark.cpu_torch

JOB = [
    "model.hidden=256",
    "model.feed_forward=512",
    "model.layers=4",
    "batch.lanes=12",
    "train.steps=2",
    "optimizer.warmup_steps=0",
    "train.compute=fp32",
    "train.evaluate_batches=0",
    "cluster.heartbeat_ms=1000",
    "cluster.prefetch_mb=1",
]


@baseline
def sha_of_one_worker(case, *sets):
    return sha_of(train(case, [*JOB, *sets, *mesh(1, 1)]))


def within(sets, usable):
    """Adds the budget that leaves so many bytes: an eighth is the runtime's, a tenth NCCL's."""
    has_peers = plan(TINY, SETS + sets)["nccl_bytes"] > 0
    return [*sets, f"train.memory_budget={usable / (1 - 1 / 8 - has_peers / 10)}"]


def with_room_for(sums, layout):
    sets = [*JOB, *layout, "train.recompute=full"]
    least = plan(TINY, [*SETS, *sets, "train.memory_budget=1"])
    shard = 4 * least["parameters"] // least["shards"]
    sets = within(sets, least["recovery_peak_bytes"] + (sums - 0.5) * shard)
    planned = plan(TINY, SETS + sets)
    assert planned["held_by"]["gradients"] == sums * shard, planned
    return sets, planned


def assert_peak(run, planned):
    peak = max(device["peak_bytes"] for device in run.devices)
    print(peak, planned["device_peak_bytes"], planned["recovery_peak_bytes"])
    assert 0.97 * planned["device_peak_bytes"] < peak < 1.03 * planned["recovery_peak_bytes"]


@pytest.mark.soak
@pytest.mark.parametrize(("shards", "sums"), [(1, 1), (2, 2), (4, 1)])
def test_offloaded_sums_keep_the_hash_and_the_plan(case, shards, sums):
    sets, planned = with_room_for(sums, mesh(1, shards))
    run = train(case, sets)
    assert sha_of(run) == sha_of_one_worker(case)
    assert run.text().count("offloads gradient sums") == 1, run.text()
    assert_peak(run, planned)


@pytest.mark.soak
@pytest.mark.parametrize(
    ("replicas", "shards", "sums", "fault"),
    [(2, 2, 1, "kill:all_reduce:5:1"), (3, 1, 3, "garbage:all_reduce:6:2")],
)
def test_a_fault_in_the_in_place_all_reduce_keeps_the_hash(case, replicas, shards, sums, fault):
    layout = [*mesh(replicas, shards), f"cluster.min_replicas={replicas - 1}"]
    sets, planned = with_room_for(sums, layout)
    assert planned["reduces_in_place"]
    run = train(case, sets, faults=[fault])
    assert sha_of(run, failures=1) == sha_of_one_worker(case)
    assert_peak(run, planned)


@pytest.mark.soak
@pytest.mark.parametrize("phase", ["compute", "reduce", "vote", "apply"])
def test_a_kill_in_any_phase_keeps_the_hash_with_one_sum(case, phase):
    layout = [*mesh(3, 2), "cluster.min_replicas=2", "cluster.audit_cost=1"]
    sets, planned = with_room_for(1, layout)
    run = train(case, sets, inject=[f"kill:replica=0,step=2,phase={phase}"])
    assert sha_of(run, failures=1) == sha_of_one_worker(case)
    assert_peak(run, planned)


@pytest.mark.soak
def test_a_budget_recomputes_only_the_blocks_that_it_must(case):
    batch = ["batch.lanes=2", "batch.sequences=4", "batch.sequence_length=128"]
    sets = [*JOB, *batch, *mesh(1, 2)]
    planned = plan(TINY, [*SETS, *sets, "train.recompute=2"])
    run = train(case, within(sets, planned["device_peak_bytes"] + 1000))
    assert "recompute = 2\n" in (run.folder / "config.toml").read_text()
    assert sha_of(run) == sha_of_one_worker(case, *batch)
    assert max(device["peak_bytes"] for device in run.devices) < planned["device_peak_bytes"]
    assert planned["device_peak_bytes"] < plan(TINY, SETS + sets)["device_peak_bytes"]


# Attention, the MLP and the two tables each get a bucket, whose gradient is bf16.
BF16 = ["train.compute=bf16", "model.tied_head=false", "cluster.buckets=[]", "batch.lanes=4"]
SMALL_BUCKETS = "cluster.bucket_mb=0.1"


@pytest.mark.slow
def test_gradients_in_bf16_keep_the_hash_and_the_plan(case):
    sets, planned = with_room_for(1, [*BF16, SMALL_BUCKETS, *mesh(2, 2)])
    run = train(case, sets, faults=["kill:all_reduce:5:1"])
    assert sha_of(run, failures=1) == sha_of_one_worker(case, *BF16)
    assert_peak(run, planned)


@pytest.mark.soak
@pytest.mark.parametrize("fused", ["true", "false"])
def test_gradients_in_bf16_have_one_hash_in_any_buckets(case, fused):
    sets = [*BF16, f"train.fused_kernels={fused}"]
    for layout in (
        [*mesh(1, 4), SMALL_BUCKETS, "train.recompute=3"],
        [*mesh(1, 2), "cluster.bucket_mb=3"],
        [*mesh(1, 2, "update"), SMALL_BUCKETS, "cluster.pipeline_parallel=2"],
    ):
        assert sha_of(train(case, JOB + sets + layout)) == sha_of_one_worker(case, *sets), layout


@pytest.mark.soak
def test_the_heads_gradient_in_one_product_is_that_of_autograd(case):
    """With SGD, the change of the loss follows the whole gradient."""
    sets = [*JOB, *BF16, "batch.lanes=2", "batch.sequences=33", "batch.sequence_length=64"]
    sets += ["model.hidden=1056", "model.vocabulary=2048", "model.layers=1", "model.head_size=16"]
    sets += ["model.feed_forward=16", "optimizer.method=sgd", "optimizer.learning_rate=0.1"]
    assert re.search(r"teson::mm_.*lm_head", teson("graph", TINY, "--module", "", sets=SETS + sets))
    eager = train(case, [*sets, *mesh(1, 1), "train.engine=eager"])
    alone, sharded = (train(case, sets + mesh(1, shards)) for shards in (1, 2))
    assert sha_of(alone) == sha_of(sharded) != sha_of(eager)
    for ours, theirs in zip(alone.lines("metrics.jsonl"), eager.lines("metrics.jsonl")):
        for key in ("loss", "gradient_norm"):
            assert ours[key] == pytest.approx(theirs[key], rel=1e-3)


@pytest.mark.soak
@pytest.mark.skipif(not IS_WHOLE, reason="it takes minutes, so it needs ALL=1")
def test_over_300_steps_the_loss_is_as_close_to_autograds_as_a_second_seeds(case):
    sets = [*BF16, "batch.lanes=2", "batch.sequences=4", "batch.sequence_length=32", *mesh(1, 1)]
    sets += ["train.steps=300", "train.evaluate_batches=0", "checkpoint.every=300"]

    def losses(engine, seed):
        run = train(case, [*sets, f"train.engine={engine}", f"train.seed={seed}"], seconds=600)
        return [each["loss"] for each in run.lines("metrics.jsonl")]

    before = losses("eager", 1)
    own, other_seed = (
        distance_of_curves(each, before) for each in (losses("graph", 1), losses("eager", 2))
    )
    print(f"the graph: {own}; a second seed: {other_seed}; {before[0]} to {before[-1]}")
    assert before[-1] < 0.8 * before[0] and 0 < own <= other_seed
