"""teson scale and teson drain change a running job, but not its weights."""

import itertools
import json
import os
import shutil
import signal
import subprocess

import on_device
import pytest
from borrowed import model
from harness import ENDLESS, TESON, TINY, wait_until
from interpreter import PACKAGE, PYTHON, needs_python
from operating import agents_of, teson, workers_of
from slurm import Slurm

SETS = ["batch.lanes=8", "batch.sequences=1", "batch.sequence_length=16", "checkpoint.every=7"]


def wait_step_of(run, replicas):
    step = run.step()
    wait_until(
        lambda: run.step() > step and run.lines("metrics.jsonl")[-1]["replicas"] == replicas,
        60,
        lambda: f"no step of {replicas} replicas\n{run.text()[-3000:]}",
    )


def scale(run, replicas):
    size = json.loads(teson("scale", run.folder, "--replicas", replicas, "--json"))
    assert size["training"] == replicas, (size, run.text())
    wait_step_of(run, replicas)


def stop_undisturbed(run):
    """Stops the run, which must have had no failure and have repeated no step."""
    summary = run.stop_after(2).summary()
    assert (summary["failures_total"], summary["steps_lost"]) == (0, 0), run.text()
    steps = [line["step"] for line in run.lines("metrics.jsonl")]
    assert steps == list(range(1, summary["steps"] + 1)), steps


def hosts_of(run):
    return sorted(proc["host"] for proc in workers_of(run))


@pytest.mark.slow
def test_one_then_four_then_two_replicas_give_one_hash(case):
    sets = [*SETS, *ENDLESS, "cluster.replicas=1"]
    run = case.start(sets=sets)
    run.wait_step(3)
    scale(run, 4)
    scale(run, 2)
    assert len(workers_of(run)) == 2
    assert "expected 1 to 4096, found 0" in teson("scale", run.folder, "--replicas", 0, status=2)
    assert "at most 8 replicas" in teson("scale", run.folder, "--replicas", 9, status=2)
    assert "runs on one host" in teson("drain", run.folder, "here", status=2)
    stop_undisturbed(run)
    lines = run.lines("metrics.jsonl")
    sizes = [size for size, _ in itertools.groupby(line["replicas"] for line in lines)]
    assert (sizes[0], max(sizes), sizes[-1]) == (1, 4, 2), sizes
    assert "no job is running" in teson("scale", run.folder, "--replicas", 1, status=2)

    resumed = case.start(sets=sets)
    wait_step_of(resumed, 2)
    stop_undisturbed(resumed)
    assert resumed.summary()["replicas"] == 2
    prometheus = case.folder / "run.prom"
    teson("report", run.folder, "--prometheus", prometheus)
    planned = [line for line in prometheus.read_text().splitlines() if "replicas_planned{" in line]
    assert planned[0].endswith(" 2"), planned
    case.assert_same_bits(resumed, SETS)


@pytest.mark.slow
def test_a_job_starts_on_the_hosts_that_are_there_and_leaves_drained_ones(case):
    sets = [*SETS, "cluster.shards=2"]
    hosts = ["--nodes=2", "--min-nodes=1", "--listen=tcp:127.0.0.1:0", "--health=ignore"]
    run = case.start(
        sets=[*sets, *ENDLESS, "cluster.replicas=2", "cluster.heartbeat_ms=300"], arguments=hosts
    )
    with agents_of(run) as join:
        join("a")
        wait_step_of(run, 1)
        assert "room for no replica" in teson("drain", run.folder, "a", status=2)
        join("b")
        wait_step_of(run, 2)
        assert "its hosts: a, b" in teson("drain", run.folder, "c", status=2)
        # There is no spare, so the job goes on with one replica.
        assert "1 waiting for a host" in teson("drain", run.folder, "a")
        assert hosts_of(run) == ["b", "b"]
        teson("scale", run.folder, "--replicas", 1)
        teson("drain", run.folder, "a", "--undo")
        # The only holder of the state hands it over before it leaves.
        teson("drain", run.folder, "b")
        assert hosts_of(run) == ["a", "a"]
        stop_undisturbed(run)
    case.assert_same_bits(run, SETS)


@pytest.mark.slow
def test_a_replica_is_audited_before_it_leaves(case):
    sets = [*SETS, *ENDLESS, "cluster.replicas=2", "cluster.audit_cost=0.000001"]
    run = case.start(sets=sets, inject=["miscompute:replica=1,step=3"])
    run.wait_step(5)
    teson("scale", run.folder, "--replicas", 1)
    run.wait_text("silent data corruption")
    wait_step_of(run, 1)
    run.stop_after(2)
    assert "were not audited, which takes two replicas" in run.text()
    case.assert_same_bits(run, SETS)


@pytest.mark.slow
def test_a_rollback_says_that_the_steps_of_a_single_replica_were_never_audited(case):
    sets = [*SETS, *ENDLESS, "cluster.replicas=1"]
    run = case.start(sets=sets, inject=["miscompute:replica=0,step=3"])
    run.wait_step(5)
    teson("scale", run.folder, "--replicas", 2, "--no-wait")
    run.wait_text("No audit has covered the steps up to")


@pytest.mark.slow
def test_a_drain_whose_successor_cannot_start_is_cancelled(case):
    program = programs_whose_rank_1_cannot_start(case)
    run = case.start(
        sets=[*SETS, *ENDLESS, "cluster.replicas=1", "cluster.heartbeat_ms=300"],
        arguments=["--nodes=1", "--listen=tcp:127.0.0.1:0", "--health=ignore"],
        program=program,
    )
    with agents_of(run, program) as join:
        join("a")
        wait_step_of(run, 1)
        join("b")
        wait_until(lambda: "host b" in teson("ps", run.folder), 60, run.text)
        assert "the drain was cancelled" in teson("drain", run.folder, "a", status=1)
        assert hosts_of(run) == ["a"]
        assert run.stop_after(2).summary()["steps_lost"] == 0


@pytest.mark.slow
def test_added_workers_get_free_gpus(case):
    counters = case.folder / "counters"
    counters.mkdir()
    sets = [*on_device.SETS, *ENDLESS, "cluster.shards=2", "cluster.share=weights"]
    run = case.start(
        sets=[*sets, "cluster.replicas=1"],
        arguments=["--gpus-per-node=4"],
        env=on_device.environment(folder=counters),
    )
    run.wait_step(2)
    assert "3 replicas need 6 GPUs" in teson("scale", run.folder, "--replicas", 3, status=2)
    scale(run, 2)
    files = [counters / f"{proc['pid']}.json" for proc in workers_of(run)]
    assert len({json.loads(file.read_text())["device_index"] for file in files}) == 4
    scale(run, 1)
    stop_undisturbed(run)
    found = run.summary()
    plain = on_device.train(case, [*ENDLESS, f"train.steps={found['steps']}", "cluster.replicas=1"])
    assert found["weights_sha256"] == on_device.sha_of(plain)


@pytest.mark.slow
def test_a_size_that_does_not_fit_is_refused(case):
    # 22 lanes need five gradient buffers and one for the total; 64 lanes need seven.
    sets = [*SETS, *ENDLESS, "batch.lanes=64", "cluster.replicas=3", "train.recompute=full"]
    options = [f"--set={value}" for value in sets]
    peak = json.loads(teson("plan", TINY, "--json", *options))["peak_bytes_per_rank"]
    run = case.start(sets=[*sets, f"train.memory_budget={peak}"])
    run.wait_step(1)
    assert "with 1 replica" in teson("scale", run.folder, "--replicas", 1, status=2)
    wait_step_of(run, 3)


@pytest.mark.slow
def test_a_replica_that_is_no_longer_wanted_leaves_without_entering(case):
    run = case.start(sets=[*SETS, *ENDLESS, "cluster.replicas=1", "cluster.heartbeat_ms=10000"])
    run.wait_step(1)
    (member,) = (pid for pid, name in run.processes().items() if name == "teson-worker")
    # The new replica cannot enter before the member's next step, and by then it is not wanted.
    os.kill(member, signal.SIGSTOP)
    teson("scale", run.folder, "--replicas", 2, "--no-wait")
    run.wait_text("replica 1 is starting")
    teson("scale", run.folder, "--replicas", 1, "--no-wait")
    os.kill(member, signal.SIGCONT)
    run.wait_text("replica 1 left")
    assert {line["replicas"] for line in run.stop_after(2).lines("metrics.jsonl")} == {1}


def programs_whose_rank_1_cannot_start(case):
    programs = case.folder / "programs"
    programs.mkdir()
    shutil.copy(TESON, programs / "teson")
    worker = programs / "teson-worker"
    real = TESON.resolve().with_name("teson-worker")
    worker.write_text(f'#!/bin/sh\n[ "$TESON_WORKER_RANK" = 1 ] && exit 127\nexec {real} "$@"\n')
    worker.chmod(0o755)
    return programs / "teson"


@pytest.mark.slow
def test_an_added_replica_that_cannot_start_does_not_end_the_job(case):
    program = programs_whose_rank_1_cannot_start(case)
    run = case.start(sets=[*SETS, *ENDLESS, "cluster.replicas=1"], program=program)
    run.wait_step(1)
    assert "became 1 instead of 2" in teson("scale", run.folder, "--replicas", 2, status=1)
    assert run.stop_after(2).summary()["replicas"] == 1
    assert not (run.folder / "scale.json").exists()


@pytest.mark.soak
def test_a_python_model_is_scaled_from_python(case):
    needs_python()
    sets = [*model("Net"), *SETS, *ENDLESS]
    run = case.start(sets=sets, env={"PYTHONPATH": str(PACKAGE)})
    run.wait_step(2)
    script = f"""
import teson
assert teson.scale({str(run.folder)!r}, 2)["training"] == 2
try:
    teson.drain({str(run.folder)!r}, "nowhere")
except ValueError as error:
    print(error)
"""
    done = subprocess.run(
        [PYTHON, "-c", script],
        env={**os.environ, "PYTHONPATH": str(PACKAGE)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert "runs on one host" in done.stdout, done
    wait_step_of(run, 2)
    scale(run, 1)
    stop_undisturbed(run)
    case.assert_same_bits(run, sets)


@pytest.mark.soak
def test_slurm_starts_a_job_on_the_free_nodes_and_cannot_add_any(case):
    with Slurm(3, case.folder) as slurm:
        slurm.run(
            "sbatch", "--exclusive", "--nodelist=n3", "--output=/dev/null", "--wrap=sleep 999"
        )
        run = case.start(
            sets=[*SETS, *ENDLESS, "cluster.replicas=3", "cluster.heartbeat_ms=300"],
            arguments=["--nodes=3", "--min-nodes=2"],
            prefix=slurm.prefix,
            env=slurm.environment(),
        )
        wait_step_of(run, 2)
        assert "SLURM cannot add nodes" in teson("scale", run.folder, "--replicas", 4, status=2)
        job = (run.folder / "slurm.job").read_text()
        on_first_node = ["srun", f"--jobid={job}", "--overlap", "--nodes=1", "--ntasks=1"]
        slurm.run(*on_first_node, str(TESON.resolve()), "drain", str(run.folder), "n2")
        wait_step_of(run, 1)
        assert hosts_of(run) == ["n1"]
        kinds = [line["kind"] for line in run.lines("events.jsonl")]
        assert kinds.count("started") == 1 and "failure" not in kinds, run.text()
