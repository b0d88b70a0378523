"""Python modules that are sharded by module hooks."""

import os
import shutil
import subprocess

import harness
import on_device
import pytest
from borrowed import sent_by_a_worker
from interpreter import PACKAGE, PYTHON
from on_device import sha_of
from on_hooks import KILL, MODELS, ONE_STEP_OF_SGD, assert_gradient_of_pytorch, job, train

pytestmark = pytest.mark.forks("torch")

BF16 = ["train.compute=bf16"]


@pytest.mark.slow
@pytest.mark.cold
def test_a_tangled_model_has_the_gradient_of_pytorch_when_it_is_sharded(case):
    run = train(case, job("Tangled", shards=2) + ONE_STEP_OF_SGD, apart=True)
    assert_gradient_of_pytorch("Tangled", run)


@pytest.mark.slow
def test_gradients_go_to_the_all_reduce_during_an_eager_backward_pass(case):
    run = train(case, job("Reported", replicas=2) + ONE_STEP_OF_SGD)
    assert_gradient_of_pytorch("Reported", run)
    logs = "".join(path.read_text() for path in run.folder.glob("logs/*"))
    assert (
        "handed over: head.weight layers.1 layers.2 layers.3 unused.bias unused.weight\n" in logs
    ), logs


def follows_pytorch_and_has_one_hash(case, name):
    stepped = train(case, job(name, shards=2) + ONE_STEP_OF_SGD, apart=True)
    assert_gradient_of_pytorch(name, stepped)
    expected = sha_of(train(case, job(name)))
    for apart in (False, True):
        killed = train(case, job(name, replicas=2, shards=2), apart=apart, inject=KILL)
        assert sha_of(killed, failures=1) == expected, apart


@pytest.mark.soak
@pytest.mark.forks("transformers")
def test_mixtral_with_a_loop_over_experts(case):
    follows_pytorch_and_has_one_hash(case, "mixtral")


@pytest.mark.soak
def test_a_custom_backward_function(case):
    follows_pytorch_and_has_one_hash(case, "custom_backward")


@pytest.mark.soak
@pytest.mark.cold
def test_a_gradient_hook(case):
    follows_pytorch_and_has_one_hash(case, "gradient_hook")


@pytest.mark.soak
@pytest.mark.forks("transformers")
def test_activation_checkpointing_changes_no_bit(case):
    expected = sha_of(train(case, job("mixtral")))
    assert sha_of(train(case, job("checkpointed_mixtral", shards=2), apart=True)) == expected
    full = job("mixtral", shards=2) + ["train.recompute=full"]
    assert sha_of(train(case, full, apart=True)) == expected


@pytest.mark.soak
def test_every_way_to_shard_a_tangled_model_has_the_same_bits_in_bf16(case):
    expected = sha_of(train(case, job("Tangled") + BF16))
    for sets in (
        job("Tangled", shards=2, share="gradients"),
        job("Tangled", shards=4) + ['cluster.buckets=["layers.?", "*.down"]'],
        job("Tangled", shards=2) + ['cluster.buckets=["*.experts.?"]', "train.recompute=full"],
        job("Tangled", shards=2) + ["train.recompute=1"],
    ):
        assert sha_of(train(case, sets + BF16, apart=True)) == expected, sets


@pytest.mark.soak
def test_parameters_in_bf16_get_fp32_master_weights(case):
    assert_gradient_of_pytorch("in_bf16", train(case, job("in_bf16", shards=2) + ONE_STEP_OF_SGD))


@pytest.mark.soak
def test_a_module_in_bf16_is_read_in_bf16(case):
    for name in ("in_bf16", "compiled_blocks_in_bf16"):
        run = train(case, job(name, shards=2) + BF16 + ONE_STEP_OF_SGD, apart=True)
        assert_gradient_of_pytorch(name, run, "bf16")

    def sha(name, *sets):
        return sha_of(train(case, [*job(name), *BF16, *sets]))

    assert sha("in_bf16") != sha("widened")
    assert sha("averaged_in_bf16") == sha("averaged_widened")
    # A buffer's second name does not make the weights fp32.
    second = 'model.averaged=["second"]'
    assert sha("sharing_a_buffer_in_bf16", second) != sha("sharing_a_buffer_widened", second)


@pytest.mark.soak
def test_weights_in_bf16_have_one_hash_for_every_mesh(case):
    def sets(**mesh):
        return job("tangled_in_bf16", **mesh) + BF16 + ["batch.microbatches=1"]

    expected = sha_of(train(case, sets()))
    for share, apart in (("weights", True), ("weights", False), ("update", True)):
        run = train(case, sets(replicas=2, shards=2, share=share), apart=apart, inject=KILL)
        assert sha_of(run, failures=1) == expected, (share, apart)
    meshes = ({}, {"shards": 2}, {"shards": 2, "share": "gradients"})
    assert len({sha_of(on_device.train(case, sets(**m), seconds=180)) for m in meshes}) == 1


@pytest.mark.soak
def test_weights_in_bf16_halve_the_traffic_of_all_gathers(case):
    sets = [*BF16, "batch.microbatches=1"]
    wide, narrow = (
        sent_by_a_worker(case, f"{name}-", job(name, shards=4) + sets, harness.APART)
        for name in ("wide", "wide_in_bf16")
    )
    # Forward and backward each gather three quarters of the blocks, at two bytes less.
    saved = 2 * 0.75 * 2 * (32 * 2 * 256 * 512)
    print(f"{wide:.0f} and {narrow:.0f} bytes a step")
    assert 0.9 < (wide - narrow) / saved < 1.1, (wide, narrow, saved)


@pytest.mark.soak
@pytest.mark.forks("transformers")
def test_ranks_read_their_ranges_of_pretrained_weights(case):
    sets = job("pretrained", shards=2) + ONE_STEP_OF_SGD
    save = [PYTHON, "-c", "import hook_models; hook_models.save_llama('llama')"]
    environment = os.environ | {"PYTHONPATH": str(MODELS.parent)}
    subprocess.run(save, cwd=case.folder, env=environment, check=True)
    assert_gradient_of_pytorch("pretrained", train(case, sets, apart=True))


@pytest.mark.soak
@pytest.mark.cold
def test_a_worker_never_holds_more_than_its_share_of_the_training_state(case):
    """A tiny model shows what Python and torch take, which depends on torch's build."""
    sets = ["train.steps=1", "optimizer.warmup_steps=0", "batch.microbatches=1"]
    tiny, large = (
        max(train(case, job(name, shards=4) + sets, apart=True).summary()["memory_peaks"])
        for name in ("Stack", "large")
    )
    share = 20 * (56 * 2 * 1024 * 2048) // 4  # 20 bytes a parameter, as in docs/reference/plan.md
    print(f"peaks of {tiny} and {large} bytes, with a share of {share}")
    assert large - tiny < 1.1 * share, (tiny, large, share)


@pytest.mark.soak
def test_recomputation_repeats_random_numbers_without_a_route_too(case):
    def unrouted(**mesh):
        return [each for each in job("with_dropout", **mesh) if each != "train.route=hooks"] + BF16

    full = unrouted(shards=2) + ["train.recompute=full"]
    assert sha_of(train(case, full, apart=True)) == sha_of(train(case, unrouted()))
    on_devices = [on_device.train(case, sets, seconds=180) for sets in (full, unrouted())]
    assert sha_of(on_devices[0]) == sha_of(on_devices[1])


@pytest.mark.soak
def test_compiled_blocks_are_sharded(case):
    run = train(case, job("compiled_blocks", shards=2) + ONE_STEP_OF_SGD, apart=True)
    assert_gradient_of_pytorch("compiled_blocks", run)


def assert_refuses_to_peek(run):
    reason = run.summary()["reason"]
    assert "layers.0.down.weight is read while it is not gathered" in reason, run.text()
    assert 'cluster.share = "update"' in reason and run.summary()["steps"] == 0, run.text()


@pytest.mark.soak
def test_reading_a_released_weight_after_the_warm_up_ends_the_run(case):
    assert_refuses_to_peek(train(case, job("Peeks", shards=2), apart=True, status=1))
    sha_of(train(case, job("Peeks", shards=2) + ['cluster.buckets=["layers"]'], apart=True))


@pytest.mark.soak
@pytest.mark.cold
def test_without_the_libtorch_library_cpus_still_shard(case):
    expected = sha_of(train(case, job("Tangled") + BF16))
    programs = case.folder / "build/bin"
    programs.mkdir(parents=True)
    shutil.copy(harness.TESON, programs)
    left_out = shutil.ignore_patterns("bin", "actors.so", "rank_torch.so")
    shutil.copytree(PACKAGE / "teson", case.folder / "build/python/teson", ignore=left_out)
    arguments = {"program": programs / "teson", "apart": True}
    assert sha_of(train(case, job("Tangled", shards=2) + BF16, **arguments)) == expected
    assert_refuses_to_peek(train(case, job("Peeks", shards=2), status=1, **arguments))


def validation_loss_of(run):
    sha_of(run)
    return run.summary()["val_loss"]


@pytest.mark.soak
def test_an_evaluator_that_streams_weights_finds_the_same_loss(case):
    def on_corpus(sets):
        sets = [each for each in sets if not each.startswith("data.function")]
        return [*sets, "train.evaluate_batches=2", "batch.sequence_length=8", "batch.sequences=2"]

    expected = validation_loss_of(train(case, on_corpus(job("Tangled"))))
    sets = on_corpus(job("Tangled", shards=2))
    for run in (train(case, sets), on_device.train(case, sets, seconds=180)):
        assert abs(validation_loss_of(run) - expected) < 1e-4, (expected, run.summary())


@pytest.mark.soak
def test_the_test_device_has_the_gradient_of_pytorch(case):
    run = on_device.train(case, job("Tangled", shards=2) + ONE_STEP_OF_SGD, seconds=180)
    assert_gradient_of_pytorch("Tangled", run)


@pytest.mark.soak
def test_the_test_device_has_one_hash_for_every_mesh(case):
    def sha_on_device(failures=0, inject=(), **mesh):
        sets = job("Tangled", **mesh) + BF16 + ["batch.microbatches=1"]
        return sha_of(on_device.train(case, sets, seconds=180, inject=inject), failures)

    expected = sha_on_device()
    assert sha_on_device(replicas=2, shards=2, inject=KILL, failures=1) == expected
    for share in ("gradients", "update"):
        assert sha_on_device(shards=2, share=share) == expected, share


@pytest.mark.soak
def test_no_rank_holds_a_whole_model_on_the_test_device(case):
    sets = job("wide", shards=4) + BF16 + ONE_STEP_OF_SGD + ["batch.microbatches=1"]
    peaks = {}
    for share in ("weights", "update"):
        run = on_device.train(case, [*sets, f"cluster.share={share}"], seconds=300)
        peaks[share] = max(device["peak_bytes"] for device in run.devices)
    # ZeRO-1 has whole weights and a whole gradient, where ZeRO-3 has a quarter of the weights.
    model_bytes = 4 * 32 * 2 * 256 * 512
    print(f"peaks {peaks} with {model_bytes} bytes of weights")
    assert peaks["update"] - peaks["weights"] > 1.4 * model_bytes, peaks
