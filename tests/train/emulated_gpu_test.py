"""Every mesh, and every fault in every collective, on the test device."""

import itertools
import os
import re
import shlex
import shutil
import subprocess

import pytest
from baselines import baseline
from harness import SOURCE, TESON
from interpreter import PYTHON, needs_python
from namespaces import Cluster
from on_device import SETS, assert_planned_peak, environment, mesh, plan, sha_of, teson, train
from sweeps import sample

pytestmark = pytest.mark.soak

SHARES = ("update", "gradients", "weights")
PATIENT = ["cluster.heartbeat_ms=1000"]


@baseline
def sha_of_one_worker(case, *sets):
    return sha_of(train(case, [*mesh(1, 1), *sets]))


def test_all_meshes_of_up_to_8_ranks_have_one_hash(case):
    expected = sha_of_one_worker(case)
    meshes = [
        mesh(replicas, shards, share)
        for replicas, shards, share in itertools.product(range(1, 9), (1, 2, 4, 8), SHARES)
        if replicas * shards <= 8 and (shards > 1 or share == "update")
    ]
    for sets in sample(meshes, 6):
        assert sha_of(train(case, sets + PATIENT)) == expected, sets


def nccl_scopes_on_two_hosts(case, *arguments, replicas=1, shards=4, **controls):
    """Checks the hash, and returns the scopes of each worker's NCCL groups.

    The stand-in fails a communicator that carries data both within a host and between hosts.
    """
    sets = PATIENT + ["train.steps=3"]
    with Cluster(2, case.folder) as cluster:
        run = train(
            case,
            mesh(replicas, shards) + sets,
            controls=controls,
            arguments=["--hosts", ",".join(cluster.hosts), *arguments],
            prefix=[*cluster.on_near(), "env", f"TESON_SSH={cluster.ssh}"],
        )
    assert sha_of(run) == sha_of_one_worker(case, *sets), run.text()
    assert len(run.devices) == replicas * shards + 2, run.devices
    # The two smallest are the hosts' admission checks.
    workers = sorted(run.devices, key=lambda device: device["peak_bytes"])[2:]
    return [set(device["groups"]) for device in workers]


def test_a_replica_on_two_hosts_uses_nccl(case):
    for scopes in nccl_scopes_on_two_hosts(case, shards=8):
        assert {"all_gather", "ncclAllGather", "reduce_scatter"} <= scopes, scopes


def test_replicas_on_two_hosts_use_nccl(case):
    for scopes in nccl_scopes_on_two_hosts(case, replicas=4, shards=1):
        assert "all_reduce" in scopes, scopes


def test_a_fault_in_a_replica_on_two_hosts_keeps_the_hash(case):
    expected = sha_of_one_worker(case)
    with Cluster(2, case.folder) as cluster:
        for fault in ("garbage:all_gather:40:1", "kill:reduce_scatter:40:1"):
            run = train(
                case,
                mesh(1, 4) + PATIENT,
                faults=[fault],
                arguments=["--hosts", ",".join(cluster.hosts)],
                prefix=[*cluster.on_near(), "env", f"TESON_SSH={cluster.ssh}"],
            )
            assert run.summary()["weights_sha256"] == expected, run.text()


@pytest.mark.waits
def test_a_fabric_that_stalls_in_the_first_pass_ends_the_run(case):
    sets = mesh(1, 2) + ["cluster.heartbeat_ms=10", "cluster.restarts_max=0"]
    run = train(case, sets, faults=["stall:all_gather:1:1"], status=1)
    assert "the first pass has not ended after 60 s" in run.text(), run.text()


def test_a_controller_without_gpus_evaluates_on_a_node(case):
    sets = [*SETS, *PATIENT, "train.evaluate_batches=2"]
    device = environment(allow_sync=1)
    with Cluster(1, case.folder) as cluster:
        ssh = case.folder / "ssh-to-gpus"
        words = shlex.join(f"{name}={value}" for name, value in device.items())
        ssh.write_text(f'#!/bin/sh\nexec env {words} {cluster.ssh} "$@"\n')
        ssh.chmod(0o755)
        run = case.train(
            sets=sets,
            arguments=["--hosts=n1", "--gpus-per-node=1"],
            prefix=cluster.on_near(),
            env={"TESON_SSH": str(ssh)},
        )
    local = case.train("local", sets=[*sets, "cluster.replicas=1"], env=device)
    assert run.summary()["val_loss"] == local.summary()["val_loss"] is not None, run.text()


def test_nodes_that_cannot_compile_kernels_train_unfused_and_are_not_blamed(case):
    sets = [*PATIENT, *mesh(2, 1)]
    with Cluster(2, case.folder) as cluster:
        device = environment(allow_sync=1, miscompile="adamw(|adamw((")
        run = case.train(
            sets=SETS + sets,
            arguments=["--hosts=n1,n2"],
            prefix=cluster.on_near(),
            env={"TESON_SSH": str(cluster.ssh), **device, "TESON_HOST_STAGING": "1"},
        )
    assert re.search("NVRTC returned 6.*this run uses libtorch's kernels", run.text()), run.text()
    listed = run.folder / "bad_hosts.tsv"
    assert not listed.exists() or listed.read_text() == "", run.text()
    assert sha_of(run) == sha_of(train(case, [*sets, "train.fused_kernels=false"]))


def test_a_run_that_is_found_on_the_nodes_keeps_its_kernels_unless_they_are_given(case):
    sets = [*PATIENT, *mesh(2, 1), "optimizer.decay_steps=1"]
    unfused = "train.fused_kernels=false"
    sessions = [["train.steps=3"], ["train.steps=6", unfused], ["train.steps=9"]]
    with Cluster(2, case.folder, apart=case.folder / "apart") as cluster:
        device = environment(allow_sync=1)
        for session in sessions:
            # The nodes' disks are mounted on the folder itself.
            for entry in (case.folder / "apart").glob("*"):
                shutil.rmtree(entry) if entry.is_dir() else entry.unlink()
            run = case.train(
                "apart",
                sets=SETS + sets + session,
                arguments=["--hosts=n1,n2"],
                prefix=cluster.on_near(),
                env={"TESON_SSH": str(cluster.ssh), **device, "TESON_HOST_STAGING": "1"},
            )
            assert sha_of(run) == sha_of(train(case, sets + session, name="local")), session


def test_an_encrypted_replica_on_two_hosts_uses_no_nccl(case):
    scopes = nccl_scopes_on_two_hosts(case, "--encrypt", allow_sync=1)
    assert not any(scopes), scopes


def test_init_from_on_4_shards_has_the_hash_of_one_worker(case):
    sets = PATIENT + ["train.steps=3"]
    base = train(case, mesh(1, 1) + sets)
    sets += [f"train.init_from={base.folder}"]
    expected = sha_of(train(case, mesh(1, 1) + sets))
    assert expected != sha_of(base), "train.init_from was ignored"
    assert sha_of(train(case, mesh(1, 4) + sets)) == expected


def test_a_fault_in_any_collective_keeps_the_hash(case):
    expected = sha_of_one_worker(case)
    # The trial passes have up to 12 all-gathers, and a stall there is ended only after ten minutes.
    places = ["all_gather:14", "reduce_scatter:12", "all_reduce:3", "state_transfer:2", "connect:2"]
    cases = itertools.product(("kill", "freeze", "garbage"), places)
    for number, (action, place) in sample(enumerate(cases), 5):
        transfers = place.startswith("state_transfer")
        faults = [f"{action}:{place}:{1 if transfers else number % 2}"]
        inject = ["kill:replica=1,step=2"] * transfers
        run = train(case, mesh(2, 2, SHARES[number % 3]), faults=faults, inject=inject)
        assert sha_of(run, failures=1 + transfers) == expected, faults


def test_a_fault_in_an_all_reduce_within_the_backward_pass_keeps_the_hash(case):
    sets = ["model.hidden=128", "model.feed_forward=512"]  # for several rounds
    expected = sha_of(train(case, sets + mesh(1, 1)))
    healthy = train(case, sets + mesh(3, 1))
    per_step = max(device["groups"].get("all_reduce", 0) for device in healthy.devices) // 6
    for number, action in enumerate(("kill", "freeze", "garbage", "error")):
        faults = [f"{action}:all_reduce:{per_step + 1 + number}:{number % 3}"]
        run = train(case, sets + mesh(3, 1), faults=faults)
        assert sha_of(run, failures=int(action != "error")) == expected, faults


def test_a_donor_that_sends_garbage_is_not_believed(case):
    expected = sha_of_one_worker(case)
    faults, inject = ["garbage:state_transfer:2:0"], ["kill:replica=2,step=2"]
    assert sha_of(train(case, mesh(3, 1), faults=faults, inject=inject), failures=2) == expected


def test_errors_of_nccl_cost_an_epoch_or_a_replica(case):
    expected = sha_of_one_worker(case)
    assert sha_of(train(case, mesh(2, 2), faults=["error:all_reduce:3:0"])) == expected
    assert sha_of(train(case, mesh(2, 2), faults=["error:all_gather:14:1"]), 1) == expected
    assert sha_of(train(case, mesh(2, 1), faults=["error:connect:1:0"])) == expected


@pytest.mark.waits
def test_a_slow_connection_or_abort_is_no_hang(case):
    expected = sha_of_one_worker(case)
    # The slow rank is not the one that leads its replica. The error makes all abort and reconnect.
    # Each fault fires in the column that reaches it first, so the runs differ.
    for call in (3, 3, 1, 1):
        run = train(case, mesh(2, 2), faults=["slow:connect:1:1", f"error:all_reduce:{call}:0"])
        assert sha_of(run) == expected


def test_a_rank_whose_abort_hangs_is_replaced(case):
    expected = sha_of_one_worker(case)
    faults = ["hang_abort:all_reduce:1:0", "kill:all_reduce:3:1"]
    assert sha_of(train(case, mesh(3, 1), faults=faults), failures=2) == expected


def test_the_plan_is_the_peak_of_every_layout(case):
    fp32 = ["train.compute=fp32", "batch.sequences=4", "batch.sequence_length=128"]
    for sets in sample(
        (
            mesh(1, 1),
            mesh(2, 2),
            mesh(1, 2, "update"),
            mesh(1, 4) + ["batch.microbatches=2"],
            mesh(2, 1) + fp32,
            mesh(1, 2, "gradients") + fp32,
            mesh(1, 2) + fp32 + ["train.recompute=full", "model.tied_head=false"],
        ),
        3,
    ):
        assert_planned_peak(case, sets)


def test_the_shipped_llama_jobs_fit_80_gb(case):
    for name in ("8b", "70b"):
        found = plan(SOURCE / "configs" / f"llama3_{name}.toml")
        assert found["fits"] and found["device_peak_bytes"] < 75e9, found


@pytest.mark.alone  # It expects the first devices to be free.
def test_the_self_test_passes(case):
    text = teson("devices", "--test", env=environment(count=4))
    print(text)
    assert text.count(": ok\n") == 3, text


def test_the_self_test_sees_nondeterministic_attention(case):
    command = [TESON.with_name("teson-worker"), "check-gradients"]
    env = os.environ | environment(atomic_attention=1)
    done = subprocess.run(command, capture_output=True, text=True, env=env, check=False)
    assert done.returncode == 1 and done.stdout.count("NOT deterministic") == 2, done


def test_the_self_test_crosses_nodes(case):
    with Cluster(2, case.folder) as cluster:
        command = [*cluster.on_near(), TESON.absolute(), "devices", "--test", "--nodes=2"]
        command += ["--gpus-per-node=2", "--hosts", ",".join(cluster.hosts)]
        env = os.environ | environment(folder=case.folder) | {"TESON_SSH": str(cluster.ssh)}
        done = subprocess.run(
            command, capture_output=True, text=True, env=env, cwd=case.folder, check=False
        )
    assert "on 2 nodes of 2 GPUs: ok" in done.stdout and "NCCL uses" in done.stderr, done


def bench(**env):
    needs_python()
    sets = ["model.layers=1", "model.vocabulary=512", "batch.sequence_length=32"]
    command = [TESON, "devices", "--bench", *(f"--set={text}" for text in sets)]
    env = os.environ | env | {"TESON_PYTHON": str(PYTHON)}
    done = subprocess.run(command, capture_output=True, text=True, env=env, check=False)
    print(done.stdout)
    return done, re.findall(
        r"^\| (.+) \| [\d,]+ \| [\d.]+ \| [\d.]+ \|$", done.stdout, re.MULTILINE
    )


def test_the_benchmark_compares_with_fsdp2_on_cpus(case):
    done, sides = bench()
    assert done.returncode == 0, done
    assert sides[3:] == ["Trainer, teson launch", "Trainer, torchrun"], done
    assert sides[:3] == ["teson plan", "Tesón", "FSDP2 + torch.compile"], done


@pytest.mark.alone  # It expects the first devices to be free.
def test_the_benchmark_reads_a_devices_peak_and_survives_its_peer(case):
    # PyTorch does not take the test device for a GPU.
    done, sides = bench(**environment(count=2))
    assert (done.returncode, sides) == (1, ["teson plan", "Tesón"]), done
    assert abs(int(re.search(r"(\S+) % in memory", done.stdout)[1])) <= 2, done
