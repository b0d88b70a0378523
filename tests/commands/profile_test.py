"""`teson train --profile` with every kind of model, mesh and device."""

import collections
import json
import re
import subprocess

import on_compiler
import on_device
import on_hooks
import pytest
from harness import APART, ENDLESS, TESON
from interpreter import needs_python, python
from namespaces import Cluster

SETS = ["train.steps=6", "optimizer.warmup_steps=2", "model.layers=2"]
PROJECTIONS = [f"self_attn.{name}_proj" for name in "qkvo"]
PROJECTIONS += [f"mlp.{name}_proj" for name in ("gate", "up", "down")]


class Trace:
    """`spans` are its complete events, each with the names of its worker and its track."""

    def __init__(self, folder):
        whole = json.loads((folder / "profile.json").read_text())
        self.tables = (folder / "profile.txt").read_text()
        self.notes = " ".join(whole["otherData"]["notes"])
        events = whole["traceEvents"]
        names = {(e["pid"], e.get("tid")): e["args"]["name"] for e in events if e["ph"] == "M"}
        self.spans = [
            {
                **e,
                "worker": names[e["pid"], None].split(" on ")[0],
                "track": names[e["pid"], e["tid"]],
            }
            for e in events
            if e["ph"] == "X"
        ]
        # Perfetto drops a span that neither lies within its predecessor nor follows it.
        ends = collections.defaultdict(list)
        for span in sorted(self.spans, key=lambda span: (span["ts"], -span["dur"])):
            enclosing = ends[span["tid"]]
            while enclosing and enclosing[-1] <= span["ts"]:
                enclosing.pop()
            assert span["ts"] > 0 and all(end_of(span) <= end for end in enclosing), span
            enclosing.append(end_of(span))

    def find(self, **wanted):
        return [span for span in self.spans if wanted.items() <= span.items()]

    def steps(self, track="step loop"):
        found = collections.defaultdict(list)
        for span in self.find(cat="step", track=track):
            found[span["worker"]].append(span["args"]["step"])
        return dict(found)

    def calls_by_module(self, **wanted):
        return collections.Counter(span["args"]["module"] for span in self.find(**wanted))


def end_of(span):
    return span["ts"] + span["dur"]


def profiled(case, sets, name="profiled", arguments=("--profile",), **options):
    run = case.train(name, sets=sets, arguments=arguments, **options)
    assert "forward operators" in run.text() and "profile.json" in run.text(), run.text()
    logs = [path.read_text() for path in run.folder.glob("logs/worker*")]
    assert not any("RecordFunction" in log for log in logs), logs
    return run, Trace(run.folder)


def assert_same_bits(case, run, sets, **options):
    plain = case.train("plain", sets=[*sets, *on_device.mesh(1, 1)], **options)
    assert run.summary()["weights_sha256"] == plain.summary()["weights_sha256"]
    assert not list(plain.folder.glob("profile*"))


def test_a_running_job_is_profiled_again_and_again(case):
    run = case.start(sets=ENDLESS)
    run.wait_step(2)
    recorded = []
    for _ in range(2):
        tables = subprocess.check_output([TESON, "profile", run.folder], text=True)
        assert "forward operators" in tables, tables
        recorded.append(next(iter(Trace(run.folder).steps().values())))
    run.stop_after(0)
    assert recorded[0][-1] < recorded[1][0], recorded


def test_a_graph_is_recorded_on_all_workers_and_keeps_its_bits(case):
    run, trace = profiled(case, SETS)
    assert trace.steps() == {"replica 0": [3, 4, 5], "replica 1": [3, 4, 5]}
    assert not trace.notes, trace.notes
    for kind in ("forward", "backward"):
        modules = trace.calls_by_module(cat=kind)
        for name in ("model.layers.0.self_attn.o_proj", "model.layers.1.mlp.down_proj"):
            # Three steps have twelve lanes.
            assert modules[name] > 0 and modules[name] % 12 == 0, modules
        assert modules["model.layers.1.post_attention_layernorm"] > 0, modules
    assert trace.find(track="modules", name="model.layers.1.mlp")
    # The gradient has 4 bytes for each parameter, and a little padding.
    parameters = 512 * 96 + 2 * (2 * 96 * (96 + 48) + 3 * 96 * 256 + 2 * 96) + 96
    reductions = trace.find(cat="collective", name="all-reduce")
    assert len(reductions) == 6
    assert all(1 <= span["args"]["bytes"] / (4 * parameters) < 1.05 for span in reductions)
    # The first table adds up to the steps of the trace.
    rows = trace.tables.split("\n\n")[1].splitlines()[1:]
    listed = sum(float(re.search(r"([\d.]+) +[\d.]+ %", row)[1]) for row in rows)
    assert abs(listed - sum(span["dur"] for span in trace.find(cat="step")) / 6000) < 0.1, rows
    assert_same_bits(case, run, SETS)


@pytest.mark.slow
def test_mistakes_are_named_and_a_resumed_run_is_profiled_from_where_it_is(case):
    for steps in ("5-3", "0", "1-101", "a"):
        run = case.train(sets=SETS, arguments=["--profile-steps", steps], status=2)
        assert f"such as 50 or 50-54, found '{steps}'" in run.text(), run.text()
    run = case.train(sets=SETS, arguments=["--profile=3"], status=2)
    assert "--profile-steps" in run.text(), run.text()
    run = case.train(sets=SETS, arguments=["--profile-steps", "7-9"], status=2)
    assert "up to the run's last, 6" in run.text(), run.text()
    _, trace = profiled(case, [*SETS, "train.steps=2", "cluster.replicas=1"], "run")
    assert trace.steps() == {"replica 0": [2]}
    case.train("run", sets=SETS, arguments=["--start-anew", "--profile-steps", "7"], status=2)
    _, trace = profiled(case, [*SETS, "cluster.replicas=1"], "run")
    assert trace.steps() == {"replica 0": [5, 6]}


@pytest.mark.slow
def test_eager_operators_get_their_modules(case):
    sets = [*SETS, "train.engine=eager"]
    run, trace = profiled(case, sets)
    linear = trace.calls_by_module(cat="forward", name="aten::linear")
    linear += trace.calls_by_module(cat="forward", name="aten::matmul")
    backward = trace.calls_by_module(cat="backward", name="aten::mm")
    for name in (f"model.layers.{layer}.{part}" for layer in range(2) for part in PROJECTIONS):
        # In each of twelve lanes: one GEMM forward, and two backward.
        assert (linear[name], backward[name]) == (12, 24), (name, linear, backward)
    assert_same_bits(case, run, sets)


@pytest.mark.slow
def test_sharded_workers_show_their_collectives(case):
    sets = [*SETS, *on_device.mesh(2, 2), 'cluster.buckets=["model.layers.*"]']
    run, trace = profiled(case, sets, prefix=APART)
    workers = [f"replica {replica} shard {shard}" for replica in (0, 1) for shard in (0, 1)]
    assert trace.steps() == {worker: [3, 4, 5] for worker in workers}
    for worker in workers:
        for name in ("all-gather", "reduce-scatter", "all-reduce"):
            assert trace.find(worker=worker, cat="collective", name=name), (worker, name)
    assert "wait for all-gather in forward and backward" in trace.tables
    assert_same_bits(case, run, SETS)


@pytest.mark.slow
def test_a_death_during_the_recording_is_shown(case):
    arguments, inject = ["--profile-steps", "2-5"], ["kill:replica=1,step=4"]
    run, trace = profiled(case, SETS, arguments=arguments, inject=inject)
    steps = trace.steps()
    assert sorted(set(steps["replica 0"])) == [2, 3, 4, 5] and 2 in steps["replica 1"], steps
    assert any(span["args"]["interrupted"] for span in trace.find(worker="replica 0", cat="step"))
    assert trace.find(worker="replica 0", name="recovery")
    assert "interrupted step" in trace.notes, trace.notes
    assert_same_bits(case, run, SETS)


def test_steps_that_a_rollback_repeats_are_named(case):
    inject = ["kill:replica=0,step=5"]
    _, trace = profiled(case, [*SETS, "cluster.replicas=1"], inject=inject)
    assert "a rollback repeated step 3" in trace.notes, trace.notes


@pytest.mark.slow
def test_a_gpu_is_timed_on_its_streams(case):
    env = on_device.environment()
    sets = [*on_device.SETS, "model.layers=2"]
    run, trace = profiled(case, [*sets, *on_device.mesh(2, 2)], env=env)
    steps = trace.steps("GPU compute stream")
    assert list(steps.values()) == 4 * [[3, 4, 5]] and steps == trace.steps(), steps
    queued = trace.calls_by_module(cat="backward", track="step loop")
    assert queued and queued == trace.calls_by_module(cat="backward", track="GPU compute stream")
    for name in ("all-gather", "reduce-scatter"):
        assert trace.find(cat="collective", name=name, track="GPU stream 1"), name
        assert trace.find(cat="wait", name=name, track="GPU compute stream"), name
    assert "timed by events" in trace.tables and not trace.notes, trace.tables
    assert_same_bits(case, run, sets, env=env)


@pytest.mark.slow
@pytest.mark.forks("torch")
def test_a_python_model_with_hooks_is_recorded_from_one_call(case):
    needs_python()
    keys = {"model.module": f"{on_hooks.MODELS}:Stack", "model.loss": f"{on_hooks.MODELS}:loss"}
    keys |= {"data.function": f"{on_hooks.MODELS}:batch", "train.route": "hooks", "train.steps": 4}
    keys |= {"cluster.heartbeat_ms": 1000, "batch.lanes": 2}
    script = f"""
import teson
recorded = teson.train(settings={keys}, run_dir="recorded", profile=range(2, 4))
plain = teson.train(settings={keys}, run_dir="plain")
assert recorded["weights_sha256"] == plain["weights_sha256"]
"""
    done = python(case, "-c", script)
    assert done.returncode == 0, done.stderr[-3000:]
    trace = Trace(case.folder / "recorded")
    assert trace.steps() == {"replica 0": [2, 3]}
    modules = [f"layers.{layer}.{part}" for layer in range(4) for part in ("up", "down")] + ["head"]
    assert trace.calls_by_module(cat="forward", name="aten::linear") == dict.fromkeys(modules, 4)
    assert trace.calls_by_module(cat="backward", name="aten::mm") == dict.fromkeys(modules, 8)
    assert trace.find(name="data loading") and not trace.find(name="aten::randint")


@pytest.mark.soak
@pytest.mark.forks("torch")
def test_an_exported_python_model_is_recorded(case):
    _, trace = profiled(case, on_compiler.job("nanogpt"))
    assert trace.steps() == {"replica 0": [3, 4, 5]}
    assert any(name.startswith("blocks.1") for name in trace.calls_by_module(cat="backward"))


@pytest.mark.soak
def test_a_module_in_cpp_is_recorded(case):
    program = TESON.absolute().with_name("example_own_model")
    if not program.exists():
        pytest.skip(f"no {program}")
    _, trace = profiled(case, [f"model.module={program}", "train.steps=6", "cluster.replicas=1"])
    convolutions = trace.calls_by_module(cat="forward", name="aten::convolution")
    assert convolutions == {f"convolution{layer}": 12 for layer in range(3)}, convolutions


@pytest.mark.slow
def test_hosts_with_other_clocks_and_disks_share_one_timeline(case):
    if subprocess.run(["unshare", "--time", "true"], capture_output=True).returncode != 0:
        pytest.skip("no time namespaces")
    with Cluster(2, case.folder, apart=case.folder / "apart") as cluster:
        ssh = case.folder / "ssh-with-clocks"
        ssh.write_text(
            f'#!/bin/sh\nexec unshare --time --monotonic "${{1#n}}000" --fork {cluster.ssh} "$@"\n'
        )
        ssh.chmod(0o755)
        arguments = ["--profile", "--hosts", "n1,n2"]
        sets, env = [*SETS, "cluster.min_replicas=2"], {"TESON_SSH": str(ssh)}
        _, trace = profiled(case, sets, "apart", arguments, prefix=cluster.on_near(), env=env)
    assert trace.steps() == {"replica 0": [3, 4, 5], "replica 1": [3, 4, 5]}
    # No worker's all-reduce can end before the other's has begun.
    error_us = 1000 * float(re.search(r"aligned to within ([\d.]+) ms", trace.notes)[1]) + 1
    ours, theirs = (trace.find(cat="collective", name="all-reduce", pid=pid) for pid in (1, 2))
    assert len(ours) == len(theirs) == 3
    for one, other in zip(ours, theirs):
        assert max(one["ts"], other["ts"]) <= min(end_of(one), end_of(other)) + error_us
