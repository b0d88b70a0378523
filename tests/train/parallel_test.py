"""Tensor, context and pipeline parallelism, on CPUs and on the test device."""

import contextlib
import itertools
import os
import pathlib
import re
import signal

import on_compiler
import pytest
from baselines import baseline
from harness import ENDLESS, SOURCE
from namespaces import Cluster
from on_device import assert_planned_peak, plan, sha_of
from on_mesh import JOB, assert_gradients_of_one_worker, mesh, on_cpus, on_the_device, parameters_of
from sweeps import sample

pytestmark = pytest.mark.cpu_torch

KILL = ["kill:replica=1,step=2"]
PATIENT = ["cluster.heartbeat_ms=1000"]
EIGHT = {"shards": 2, "tensor": 2, "pipeline": 2}


@baseline
def sha_of_two_on_the_device(case):
    return sha_of(on_the_device(case, PATIENT + mesh(tensor=2)))


def test_pipeline_stages_have_the_hash_of_one_worker(case):
    alone = on_cpus(case, mesh())
    staged = on_cpus(case, mesh(pipeline=3))
    assert sha_of(staged) == sha_of(alone)
    assert parameters_of(staged) == parameters_of(alone)
    losses = [[line["loss"] for line in run.lines("metrics.jsonl")] for run in (alone, staged)]
    assert losses[0] == losses[1]


def test_tensor_and_context_parallelism_have_the_gradients_of_one_worker(case):
    sets = ["model.layers=2", "model.tied_head=true", "data.document_masking=true"]
    assert_gradients_of_one_worker(case, on_cpus, sets, [mesh(tensor=2, context=2)])


@pytest.mark.slow
def test_eight_ranks_have_the_hash_of_two(case):
    expected = sha_of(on_cpus(case, mesh(tensor=2)))
    run = on_cpus(case, mesh(shards=2, tensor=2, pipeline=2), arguments=["--profile-steps", "2-3"])
    assert sha_of(run) == expected
    assert "1 replica of 2 shards × 2 tensor × 2 pipeline" in run.text()
    assert "replica 0 stage 1 shard 0 tensor 1" in run.text()


@pytest.mark.soak
def test_eight_ranks_on_the_device_have_the_hash_of_two(case):
    expected = sha_of(on_the_device(case, mesh(tensor=2)))
    assert sha_of(on_the_device(case, mesh(shards=2, tensor=2, pipeline=2))) == expected


@pytest.mark.slow
def test_a_killed_replica_recovers_from_another(case):
    expected = sha_of(on_cpus(case, mesh(tensor=2)))
    run = on_cpus(case, mesh(replicas=2, tensor=2, pipeline=2), inject=KILL)
    assert sha_of(run, failures=1) == expected


@pytest.mark.slow
def test_a_resume_changes_stages_freely_and_the_tensor_degree_by_rewind(case):
    run = case.start("run", sets=[*JOB, *ENDLESS, *mesh(tensor=2, pipeline=2)])
    run.wait_step(2)
    run.process.send_signal(signal.SIGINT)
    assert run.wait().status == 130, run.text()
    sets = [*ENDLESS, f"train.steps={run.summary()['steps'] + 2}"]
    resumed = on_cpus(case, sets + mesh(shards=2, tensor=2), name="run")
    assert "resum" in resumed.text(), resumed.text()
    assert sha_of(resumed) == sha_of(on_cpus(case, sets + mesh(tensor=2)))

    sets.append(f"train.steps={resumed.summary()['steps'] + 1}")
    before = parameters_of(resumed)
    refused = on_cpus(case, sets + mesh(), name="run", status=2).text()
    assert "cluster.tensor_parallel: 2 in the folder, 1 now" in refused, refused
    sets += ["optimizer.learning_rate=1e-30", *mesh()]
    assert parameters_of(on_cpus(case, sets, name="run", arguments=["--rewind=latest"])) == before


@pytest.mark.slow
@pytest.mark.forks("transformers")
def test_a_hugging_face_model_is_split_by_its_own_plan(case):
    run = on_compiler.one_step(case, "llama", mesh(tensor=2, pipeline=2))
    on_compiler.assert_gradients_of_pytorch({"llama": run})


@pytest.mark.soak
@pytest.mark.parametrize(
    "train, compute", sample(itertools.product((on_cpus, on_the_device), ("fp32", "bf16")), 2)
)
def test_stages_keep_the_hash_with_any_sharding_dtype_and_recomputation(case, train, compute):
    sets = [*PATIENT, f"train.compute={compute}", "data.document_masking=true"]
    expected = sha_of(train(case, sets + mesh()))
    for more in (
        mesh(pipeline=4) + ["train.recompute=full"],
        mesh(pipeline=2) + ["train.recompute=1"],
        mesh(shards=2, pipeline=2, share="update" if compute == "fp32" else "gradients"),
    ):
        assert sha_of(train(case, sets + more)) == expected, (train, compute, more)


@pytest.mark.soak
def test_one_microbatch_and_muon_keep_the_hash_too(case):
    sets = [*PATIENT, "batch.microbatches=1", "optimizer.method=muon"]
    assert sha_of(on_cpus(case, sets + mesh(pipeline=4))) == sha_of(on_cpus(case, sets + mesh()))


@pytest.mark.soak
def test_each_degree_has_the_gradients_of_one_worker(case):
    # The loss is in chunks, no length is a multiple of 16, and the window is shorter than a row.
    sets = [*PATIENT, "model.layers=2", "model.attention_bias=true"]
    sets += ["model.vocabulary=16388", "batch.sequences=3", "batch.sequence_length=100"]
    sets += ["batch.microbatches=1", "model.sliding_window=40"]
    meshes = [mesh(tensor=2), mesh(tensor=4), mesh(context=2), mesh(context=4, share="update")]
    assert_gradients_of_one_worker(case, on_cpus, sets, meshes)
    sets = [*PATIENT, "model.layers=2", "data.document_masking=true", "model.query_key_norm=true"]
    assert_gradients_of_one_worker(case, on_the_device, sets, [mesh(tensor=2, context=2)])


@pytest.mark.soak
def test_context_parallelism_has_one_hash(case):
    for train in (on_cpus, on_the_device):
        sets = [*PATIENT, "train.compute=bf16"]
        expected = sha_of(train(case, sets + mesh(context=2, share="update")))
        more = mesh(shards=2, context=2, pipeline=2) + ["train.recompute=full"]
        assert sha_of(train(case, sets + more)) == expected
        run = train(case, sets + mesh(replicas=2, context=2), inject=["kill:replica=0,step=2"])
        assert sha_of(run, failures=1) == expected


@pytest.mark.soak
def test_two_replicas_of_eight_survive_kills_on_cpus(case):
    expected = sha_of(on_cpus(case, PATIENT + mesh(tensor=2)))
    inject = ["kill:replica=1,step=2,phase=compute", "kill:replica=0,step=3,phase=reduce"]
    run = on_cpus(case, PATIENT + mesh(replicas=2, **EIGHT), inject=inject, apart=True, seconds=300)
    assert sha_of(run, failures=2) == expected


@pytest.mark.soak
def test_a_kill_in_each_kind_of_transfer_keeps_the_hash(case):
    expected = sha_of_two_on_the_device(case)
    healthy = on_the_device(case, PATIENT + mesh(**EIGHT))
    scopes = ["gather_activations", "all_to_all", "pipeline_forward", "pipeline_backward"]
    scopes += ["all_gather", "reduce_scatter"]
    # A replica of the two reaches these in its third step or so.
    counts = [device["groups"] for device in healthy.devices]
    places = [f"{scope}:{min(c[scope] for c in counts if scope in c) // 3}" for scope in scopes]
    for number, place in sample(enumerate([*places, "all_reduce:3", "state_transfer:2"]), 2):
        transfers = place.startswith("state_transfer")
        faults = [f"kill:{place}:{1 if transfers else number % 2}"]
        run = on_the_device(
            case,
            PATIENT + mesh(replicas=2, **EIGHT),
            faults=faults,
            inject=["kill:replica=1,step=2"] * transfers,
            seconds=300,
        )
        assert sha_of(run, failures=1 + transfers) == expected, faults


@pytest.mark.soak
def test_garbage_and_freezes_between_ranks_keep_the_hash(case):
    expected = sha_of_two_on_the_device(case)
    for fault, degrees in sample(
        (
            ("garbage:all_to_all:200:1", {"tensor": 2}),
            ("error:gather_activations:300:0", {"tensor": 2}),
            ("error:all_gather:60:0", {"shards": 2, "tensor": 2}),
            ("garbage:pipeline_forward:1:0", {"tensor": 2, "pipeline": 2}),  # in the trial pass
            ("garbage:pipeline_forward:9:0", {"tensor": 2, "pipeline": 2}),
            ("freeze:pipeline_backward:9:1", {"tensor": 2, "pipeline": 2}),
        ),
        3,
    ):
        run = on_the_device(case, PATIENT + mesh(replicas=2, **degrees), faults=[fault])
        assert sha_of(run, failures=1) == expected, fault


@pytest.mark.soak
def test_host_staging_carries_activations_too(case):
    expected = sha_of_two_on_the_device(case)
    run = on_the_device(
        case,
        PATIENT + mesh(tensor=2, pipeline=3),
        controls={"allow_sync": 1},
        prefix=["env", "TESON_HOST_STAGING=1"],
    )
    assert sha_of(run) == expected


@pytest.mark.soak
def test_tensor_parallel_ranks_share_a_host(case):
    # Spread one by one, 6 ranks would put 3 on each host.
    with Cluster(2, case.folder) as cluster:
        run = case.start(
            sets=[*JOB, *ENDLESS, *PATIENT, *mesh(tensor=2, pipeline=3)],
            arguments=["--hosts", ",".join(cluster.hosts)],
            prefix=cluster.on_near(),
            env={"TESON_SSH": str(cluster.ssh)},
        )
        run.wait_step(2)
        hosts = {}
        for process in pathlib.Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                rank = re.search(rb"TESON_WORKER_RANK=(\d+)", (process / "environ").read_bytes())
                if rank and os.readlink(process / "cwd").startswith(str(case.folder)):
                    hosts[int(rank[1])] = os.readlink(process / "ns/net")
        run.stop_after(1)
    assert sorted(hosts) == list(range(6)) and len(set(hosts.values())) == 2, hosts
    assert all(hosts[rank] == hosts[rank + 1] for rank in (0, 2, 4)), hosts
    case.assert_same_bits(run, JOB + mesh(tensor=2))


@pytest.mark.soak
def test_initial_weights_and_validation_do_not_depend_on_the_layout(case):
    sets = [*PATIENT, "train.evaluate_batches=2"]
    base = on_cpus(case, sets + mesh(tensor=2, pipeline=2))
    sets += [f"train.init_from={base.folder}", "optimizer.learning_rate=1e-30", "train.steps=2"]
    for each in (mesh(), mesh(tensor=4)):
        found = on_cpus(case, sets + each).summary()
        assert found["weights_sha256"] == sha_of(base)
        assert found["val_loss"] == base.summary()["val_loss"] is not None


@pytest.mark.soak
@pytest.mark.forks("transformers")
def test_hugging_face_models_have_the_gradients_of_pytorch(case):
    meshes = {
        "qwen3": mesh(tensor=2, pipeline=2),
        "lora": mesh(shards=2, tensor=2, pipeline=2),
        "gemma3": mesh(tensor=2),
        "mistral": mesh(context=2),
        "mixtral": mesh(tensor=2),
        "phi3": mesh(tensor=2),
        "olmo2": mesh(tensor=2),
        "gpt_neox": mesh(tensor=2, context=2),
    }
    runs = {
        name: on_compiler.one_step(case, name, PATIENT + sets)
        for name, sets in sample(meshes.items(), 3)
    }
    on_compiler.assert_gradients_of_pytorch(runs)


@pytest.mark.soak
@pytest.mark.forks("torch")
def test_an_own_module_is_split_by_patterns(case):
    patterns = [
        'model.column_parallel=["*.qkv", "*.mlp.1"]',
        'model.row_parallel=["*.out", "*.mlp.3"]',
    ]
    for name, sets, words in (
        ("WithoutDropout", mesh(tensor=2), "name its layers in model.column_parallel"),
        ("WithoutDropout", mesh(tensor=3) + patterns, "4 key/value heads; 1, 2, 4 fit"),
        ("WithoutDropout", mesh(pipeline=2), "tokens.weight is used after"),
        ("nanogpt", mesh(context=2), "Set its dropout to 0"),
    ):
        refused = on_compiler.one_step(case, name, sets, status=2).text()
        assert words in refused, refused
    run = on_compiler.one_step(case, "WithoutDropout", PATIENT + mesh(tensor=2) + patterns)
    on_compiler.assert_gradients_of_pytorch({"WithoutDropout": run})


@pytest.mark.soak
def test_the_plan_is_the_peak_of_the_largest_rank(case):
    long = ["batch.sequences=2", "batch.sequence_length=128", "model.tied_head=false"]
    for sets in (mesh(tensor=2), mesh(shards=2, tensor=2), mesh(context=2)):
        assert_planned_peak(case, PATIENT + long + sets)


@pytest.mark.soak
def test_the_shipped_405b_job_fits_80_gb(case):
    found = plan(SOURCE / "configs" / "llama3_405b.toml")
    assert found["activations_from"] == "dry_run" and found["device_capacity_bytes"] == 80e9, found
    assert found["fits"], found
