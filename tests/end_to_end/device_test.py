# ctest: parallel
"""The GPU path, on the test device. Every run there also fails on a race between streams, or if the host waits within a pass."""

import json
import os
import pathlib
import re
import subprocess

from conversations_test import write_conversations
from harness import SOURCE, TESON, TINY, Skip, main
from on_device import SETS as ON_DEVICE
from on_device import assert_planned_peak, environment, mesh, plan, sha_of, teson, train

SETS = ["train.steps=20", "batch.lanes=4", "checkpoint.every=10"]


def meshes_and_faults_keep_the_hash(case):
    expected = sha_of(train(case, mesh(1, 1)))
    killed = train(case, mesh(2, 2), faults=["kill:reduce_scatter:12:1"])
    assert sha_of(killed, failures=1) == expected
    assert any("state_transfer" in device["groups"] for device in killed.devices), killed.devices
    # NCCL has carried everything: host staging would pin 64 MiB, unlike batches and checkpoints.
    assert max(device["pinned_peak_bytes"] for device in killed.devices) < 4 << 20
    assert sha_of(train(case, mesh(3, 1), faults=["garbage:all_reduce:4:2"]), failures=1) == expected


def the_all_reduce_of_one_shard_runs_within_the_backward_pass(case):
    sets = ["batch.lanes=4", "train.steps=4", "model.hidden=128", "model.feed_forward=512"]
    expected = sha_of(train(case, sets + mesh(1, 1)))
    run = train(case, sets + mesh(2, 1))
    assert sha_of(run) == expected
    groups = next(device["groups"] for device in run.devices if "all_reduce" in device["groups"])
    # The first step loads the kernels. In the others, only the two groups of the loss come later.
    per_step = groups["all_reduce"] // 4
    assert per_step > 4 and groups["all_reduce in pass"] == 3 * (per_step - 2), groups
    garbage = train(case, sets + mesh(2, 1), faults=[f"garbage:all_reduce:{per_step + 3}:1"])
    assert sha_of(garbage, failures=1) == expected
    racy = ON_DEVICE + mesh(2, 1) + ["cluster.restarts_max=0"]
    run = case.start("racy", sets=racy, env=environment(drop_waits="wait_gradient")).wait()
    assert "race: " in "".join(path.read_text() for path in run.folder.glob("logs/*")), run.text()


def an_eager_pass_does_not_block_behind_a_stalled_all_gather(case):
    sets = ["train.engine=eager", "train.steps=2", *mesh(1, 2, "update")]
    run = train(case, sets, faults=["garbage:all_gather:1:1"])
    assert "hang: " not in "".join(path.read_text() for path in run.folder.glob("logs/*"))
    sha_of(run, failures=1)


def a_deep_pass_does_not_fill_the_launch_queue_behind_a_stalled_all_gather(case):
    # The forward pass alone has more launches than the queue takes.
    sets = ["model.layers=100", "model.hidden=32", "model.feed_forward=32", "cluster.restarts_max=0"]
    run = train(case, mesh(1, 2) + sets, faults=["garbage:all_gather:1:1"], status=1)
    assert "hang: " not in "".join(path.read_text() for path in run.folder.glob("logs/*"))


def workers_that_share_a_gpu_stage_through_bounded_host_memory(case):
    expected = sha_of(train(case, mesh(1, 1)))
    run = train(case, mesh(2, 2, "update"), controls={"count": 1, "allow_sync": 1}, inject=["kill:replica=0,step=3"])
    assert sha_of(run, failures=1) == expected
    assert max(device["pinned_peak_bytes"] for device in run.devices) >> 20 == 64


def packed_microbatches_resume_on_another_mesh_and_match_the_cpu(case):
    write_conversations(case.folder)
    sets = ["data.corpus=chat.jsonl", "data.vocabulary=300", "batch.sequence_length=64", "batch.lanes=2", "batch.microbatches=2",
            "train.compute=fp32", "train.recompute=full", "optimizer.decay_steps=1", "train.evaluate_batches=2"]
    alone = train(case, sets + mesh(1, 1))
    train(case, sets + mesh(1, 2, "gradients") + ["train.steps=3"], name="resumed")
    assert sha_of(train(case, sets + mesh(1, 2), name="resumed")) == sha_of(alone)
    on_cpu = train(case, sets + mesh(1, 2) + ["train.device=cpu"]).summary()
    for key in ("loss_last", "val_loss"):
        assert abs(alone.summary()[key] - on_cpu[key]) < 1e-4, (alone.summary(), on_cpu)


def a_module_in_cpp_trains_eagerly_or_fully_sharded(case):
    sets = [f"model.module={TESON.absolute().with_name('example_own_model')}", "train.compute=fp32", "batch.lanes=2"]
    for engine, share in (([], "update"), (["train.engine=graph"], "weights")):
        assert sha_of(train(case, sets + engine + mesh(1, 2, share))) == sha_of(train(case, sets + engine + mesh(1, 1, share)))


def a_wrong_kernel_makes_a_new_run_unfused_and_a_run_keeps_its_choice(case):
    sets = ["batch.lanes=2", "optimizer.decay_steps=1", *mesh(1, 1)]
    half, wrong = sets + ["train.steps=3"], {"miscompile": "return 1.0F / (1.0F|return 1.0F / (1.0001F"}
    unfused = sha_of(train(case, sets + ["train.fused_kernels=false"]))
    text = train(case, half, name="fallen", controls=wrong).text()
    assert re.search(r"region\[.*silu.*differs from the host.*this run uses libtorch's kernels", text), text
    # Without the key, this is the record of a run from before there were fused kernels.
    record = case.runs[-1].folder / "config.toml"
    assert "fused_kernels = false\n" in record.read_text()
    record.write_text(record.read_text().replace("fused_kernels = false\n", ""))
    assert sha_of(train(case, sets, name="fallen")) == unfused
    train(case, half, name="fused")
    assert "train.fused_kernels = false" in train(case, sets, name="fused", controls=wrong, status=2).text()
    assert sha_of(train(case, sets, name="fused")) != unfused


def every_stream_wait_is_needed(case):
    for wait in ("all_gather", "wait_all_gather", "reduce_scatter", "wait_reduce_scatter"):
        run = case.start(wait, sets=ON_DEVICE + mesh(1, 2) + ["cluster.restarts_max=0"], env=environment(drop_waits=wait)).wait()
        logs = "".join(path.read_text() for path in run.folder.glob("logs/*"))
        assert run.status != 0 and "race: " in logs, (wait, run.text())


def the_plan_is_the_peak_and_llama_8b_fits_one_node(case):
    run = assert_planned_peak(case, mesh(1, 4))
    assert all("ncclAllGather" in device["groups"] for device in run.devices), run.devices
    found = plan(SOURCE / "configs" / "llama3_8b.toml", mesh(1, 8) + ["batch.lanes=16"])
    # 20 bytes a parameter over 8 GPUs, and 32 layers that keep at least gate and up for 8,192 tokens.
    assert found["fits"] and 20e9 + 32 * 8192 * 2 * 14336 * 2 < found["device_peak_bytes"] < 75e9, found


def an_unfused_graph_is_planned_at_torchtitans_eager_speed(case):
    sets = ["train.fused_kernels=false", "train.recompute=selective", "train.memory_budget=96e9"]
    # Tables 1 and 3 of torchtitan's benchmarks/llama3_h100_202412_torchtitan.md.
    for gpus, published in ((8, 5762), (128, 5605)):
        batch = [f"batch.lanes={gpus}", "batch.sequences=2"]
        found = plan(SOURCE / "configs" / "llama3_8b.toml", mesh(1, gpus) + batch + sets)
        assert abs(2 * 8192 / found["step_s"] / published - 1) < 0.15, found
    # 6 FLOPs for each weight of a matmul, and 7 for a causal pair of tokens and a channel.
    flops = 2 * 8192 * (6 * (8_030_261_248 - 128256 * 4096) + 7 * 8192 * 4096 * 32)
    assert abs(found["flops_per_pass"] / flops - 1) < 0.01, found


def a_job_for_gpus_is_not_planned_for_cores(case):
    job = [TESON, "plan", TINY, "--set", "train.device=cuda", "--json"]
    found = subprocess.run(job, capture_output=True, text=True, env=os.environ | environment(), check=True)
    assert json.loads(found.stdout)["device"] == "h100" and "speed is unknown" in found.stderr, found
    none = subprocess.run(job, capture_output=True, text=True, env=os.environ | environment(count=0), check=False)
    assert none.returncode == 2 and "--device: core, a100, h100" in none.stderr, none


def the_graph_shows_its_collectives(case):
    text = teson("graph", TINY, "--module", "", sets=ON_DEVICE + mesh(1, 2))
    assert re.search(r"= all_gather\(bucket 2\).*aten::mm.*wait_all_gather\(bucket 2.*reduce_scatter\(bucket 2", text, re.DOTALL), text


def a_gpu_that_is_not_there_is_refused_before_anything_starts(case):
    if any(pathlib.Path(driver).exists() for driver in ("/dev/nvidiactl", "/dev/kfd")):
        raise Skip("this machine has a GPU")
    run = case.train(sets=SETS + ["train.device=cuda"], status=2)
    lines = run.text().splitlines()
    assert len(lines) == 1 and 'train.device = "cuda"' in lines[0] and "no GPU" in lines[0], lines
    assert not run.folder.exists()
    assert sha_of(case.train(sets=SETS))  # auto


main(meshes_and_faults_keep_the_hash, the_all_reduce_of_one_shard_runs_within_the_backward_pass,
     an_eager_pass_does_not_block_behind_a_stalled_all_gather, workers_that_share_a_gpu_stage_through_bounded_host_memory,
     packed_microbatches_resume_on_another_mesh_and_match_the_cpu, a_module_in_cpp_trains_eagerly_or_fully_sharded, every_stream_wait_is_needed,
     a_deep_pass_does_not_fill_the_launch_queue_behind_a_stalled_all_gather,
     an_unfused_graph_is_planned_at_torchtitans_eager_speed, a_job_for_gpus_is_not_planned_for_cores,
     a_wrong_kernel_makes_a_new_run_unfused_and_a_run_keeps_its_choice,
     the_plan_is_the_peak_and_llama_8b_fits_one_node, the_graph_shows_its_collectives,
     a_gpu_that_is_not_there_is_refused_before_anything_starts)
