"""Python models on the compiler's route."""

import json
import math
import os
import resource
import subprocess

import on_device
import on_hooks
import pytest
from interpreter import PACKAGE, PYTHON, needs_python
from namespaces import Cluster
from on_compiler import (
    ELEVEN,
    KILL,
    ZOO,
    assert_gradients_of_pytorch,
    assert_one_hash,
    job,
    one_step,
    route_of,
    train,
)
from on_device import sha_of
from sweeps import sample

pytestmark = pytest.mark.forks("transformers")

OTHERS = (
    "bloom cohere deepseek_v3 falcon gemma2 gpt_neox gptj granite mistral olmo2 opt phi phi3 "
    "qwen3_moe starcoder2"
).split()


@pytest.mark.slow
@pytest.mark.forks("torch")
def test_the_export_refuses_rewrites_and_defers(case):
    needs_python()
    command = [PYTHON, ZOO.with_name("export_cases.py")]
    environment = {**os.environ, "PYTHONPATH": str(PACKAGE)}
    subprocess.run(command, cwd=case.folder, env=environment, check=True)


@pytest.mark.slow
@pytest.mark.forks("torch")
def test_small_models_have_the_gradients_of_pytorch(case):
    runs = {name: one_step(case, name) for name in ("nanogpt", "Convolutional")}
    assert {route_of(run) for run in runs.values()} == {"compiler"}
    assert_gradients_of_pytorch(runs)


@pytest.mark.slow
def test_lora_has_one_hash_alone_and_sharded_with_a_kill(case):
    assert_one_hash(case, "lora", apart=True)


@pytest.mark.soak
def test_two_shards_of_the_test_device_have_the_gradient_of_pytorch(case):
    run = one_step(case, "llama", ["train.device=cuda"], shards=2, env=on_device.environment())
    assert route_of(run) == "compiler"
    assert_gradients_of_pytorch({"llama": run})


@pytest.mark.soak
@pytest.mark.forks("torch")
def test_a_resumed_run_keeps_its_route(case):
    sets = [*job("Changeable"), "optimizer.decay_steps=4"]
    first = case.train(sets=[*sets, "train.steps=3"])
    refused = case.train(sets=sets, env={"ZOO_BRANCHES": "1"}, status=2)
    assert 'is "compiler", but forward depends on the values' in refused.text(), refused.text()
    assert route_of(first) == "compiler"
    assert sha_of(case.train(sets=sets)) == sha_of(case.train("whole", sets=sets))


def losses_of(run):
    steps = [line["loss"] for line in run.lines("metrics.jsonl")]
    return [*steps, run.summary()["val_loss"]]


@pytest.mark.soak
def test_eleven_models_have_the_gradients_of_pytorch(case):
    runs = {name: one_step(case, name) for name in sample(ELEVEN, 4)}
    assert {route_of(run) for run in runs.values()} == {"compiler"}
    assert_gradients_of_pytorch(runs)


@pytest.mark.soak
def test_other_architectures_have_them_on_either_route(case):
    assert_gradients_of_pytorch({name: one_step(case, name) for name in sample(OTHERS, 3)})


def assert_one_hash_on_hosts(case, cluster, name, folder):
    alone = train(case, job(name))
    spread = case.train(
        folder,
        sets=job(name, replicas=2, shards=2),
        inject=KILL,
        arguments=["--hosts", ",".join(cluster.hosts)],
        prefix=cluster.on_near(),
        env={"TESON_SSH": str(cluster.ssh)},
    )
    assert route_of(spread) == "compiler"
    assert sha_of(alone) == sha_of(spread, failures=1), name
    print(f"    {name}: {sha_of(alone)[:16]}", flush=True)


@pytest.mark.soak
def test_eleven_models_have_one_hash_between_network_namespaces(case):
    """Each rank has a host of its own."""
    with Cluster(4, case.folder) as cluster:
        for name in sample(ELEVEN, 2):
            assert_one_hash_on_hosts(case, cluster, name, name)


@pytest.mark.soak
def test_hosts_without_a_shared_folder_get_the_export(case):
    with Cluster(2, case.folder, apart=case.folder / "apart") as cluster:
        assert_one_hash_on_hosts(case, cluster, "Convolutional", "apart")


@pytest.mark.soak
def test_shared_memory_and_recomputation_keep_the_hash(case):
    assert_one_hash(case, "Convolutional")
    sets = [*job("gpt2"), "train.compute=bf16"]
    again = [*sets, *on_device.mesh(1, 2), "train.recompute=full"]
    assert sha_of(train(case, sets)) == sha_of(train(case, again))


@pytest.mark.soak
def test_three_cases_take_hooks(case):
    for name, reason in (
        ("mixtral", "forward depends on the values in a tensor"),
        ("custom_backward", "the autograd.Function"),
        ("gradient_hook", "forward registers a gradient hook"),
    ):
        sets = [*on_hooks.job(name), "train.route=auto", "train.steps=2"]
        varying = train(case, sets) if name == "mixtral" else None
        assert not varying or "hooks, because batches vary in shape" in varying.text()
        run = train(case, [*sets, f"data.function={ZOO}:small_pair"])
        assert f"route:  hooks, because {reason}" in run.text(), run.text()


@pytest.mark.soak
def test_a_late_change_of_shape_ends_the_run_and_hooks_resume_it(case):
    sets = [*job("nanogpt"), f"data.function={ZOO}:shrinks", "train.steps=24", "checkpoint.every=4"]
    ended = case.train(sets=sets, status=1)
    assert "was compiled for (int64[2, 32], int64[2, 32])" in ended.text(), ended.text()
    assert 'to one shape, or resume with train.route = "hooks"' in ended.text(), ended.text()
    assert case.train(sets=[*sets, "train.route=hooks"]).summary()["steps"] == 24
    sets += [f"model.module={ZOO}:WithoutDropout", "cluster.context_parallel=2"]
    split = case.train("split", sets=sets, status=1).text()
    assert "Pad all batches to one shape" in split and "resume with" not in split, split


@pytest.mark.soak
def test_packed_documents_give_the_losses_of_hooks(case):
    """Hooks run the masks of transformers. The last validation batch is short."""
    packed = ["data.document_masking=true", "train.evaluate_batches=99", "batch.sequences=7"]
    for name in ("gemma3", "granite"):
        sets = [*job(name), *packed, "train.steps=3", "batch.lanes=2"]
        expected = losses_of(train(case, [*sets, "train.route=hooks"]))
        runs = [train(case, sets)]
        if name == "gemma3":
            on_gpu = [*sets, "train.device=cuda", *on_device.mesh(1, 2)]
            runs.append(train(case, on_gpu, env=on_device.environment()))
        for run in runs:
            assert (run.folder / "model" / "evaluation_short.json").exists()
            found = losses_of(run)
            assert all(math.isclose(*pair, rel_tol=1e-5) for pair in zip(found, expected)), found


@pytest.mark.soak
def test_norms_and_buffers_give_the_losses_of_hooks_in_both_dtypes(case):
    sets = [*job("Convolutional"), f"data.function={ZOO}:pair", "train.evaluate_batches=2"]
    # The bias before batch norm gets only rounding errors as its gradient, which Adam would follow.
    sets += [f"data.validation_function={ZOO}:held_out", "optimizer.method=sgd"]
    expected = losses_of(train(case, [*sets, "train.route=hooks"]))
    for compute, tolerance in (("fp32", 1e-5), ("bf16", 1e-2)):
        run = train(case, [*sets, f"train.compute={compute}"])
        assert route_of(run) == "compiler", run.text()
        found = losses_of(run)
        assert all(math.isclose(*two, rel_tol=tolerance) for two in zip(found, expected)), found


@pytest.mark.soak
def test_the_test_device_has_one_hash_for_dropout_and_lora_in_bf16(case):
    for name in ("gpt2", "lora"):
        alone = on_device.train(case, job(name))
        killed = on_device.train(case, job(name, replicas=2, shards=2), inject=KILL)
        assert route_of(killed) == "compiler"
        assert sha_of(alone) == sha_of(killed, failures=1)


@pytest.mark.soak
@pytest.mark.cold
def test_no_process_holds_half_of_the_training_state(case):
    """That is 16 bytes a parameter. The kernel's peak covers all processes of earlier tests too."""
    sets = [*job("large_llama", shards=4), "cluster.buckets=[]", "train.steps=2"]
    run = train(case, [*sets, "train.evaluate_batches=1"], apart=True)
    peak = 1024 * resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss
    parameters = json.loads((run.folder / "model" / "model.json").read_text())["parameters"]
    state = 16 * sum(math.prod(parameter["shape"]) for parameter in parameters)
    print(f"    state {state / 1e6:.0f} MB, largest process {peak / 1e6:.0f} MB")
    assert route_of(run) == "compiler" and state > 2 * peak
