"""Connections that block, as RCCL's do, cost no healthy replica and change no bit."""

import launching
import on_device
import pytest
from baselines import baseline
from sweeps import sample

pytestmark = [pytest.mark.waits, pytest.mark.forks("torch")]

COMMANDS = ("train", "launch")
ANNOUNCEMENT = "has been connecting its GPUs to the other replicas for 10 s"


def run_job(case, command, replicas, shards=1, blocks="", faults=(), inject=(), heartbeat_ms=1000):
    heartbeat = f"cluster.heartbeat_ms={heartbeat_ms}"
    if command == "train":
        sets = [*on_device.mesh(replicas, shards), heartbeat]
        controls = {"blocks": blocks}
        return on_device.train(case, sets, faults=faults, inject=inject, controls=controls)
    folder = case.folder / f"device-{len(case.runs)}"
    folder.mkdir()
    run = launching.launch(
        case,
        f"run-{len(case.runs)}",
        launching.loop("no_norm"),
        replicas=replicas,
        inject=inject,
        sets=["train.device=cuda", f"cluster.min_replicas={replicas}", heartbeat],
        options=[f"--shards={shards}"],
        env=on_device.environment(folder=folder, blocks=blocks, faults=",".join(faults)),
    )
    assert len(list(folder.glob("fired-*"))) == len(faults), run.text()
    return run


@baseline
def sha_of_one_worker(case, command):
    return on_device.sha_of(run_job(case, command, replicas=1))


def assert_only_kills(case, command, run, kills):
    causes = [event["cause"] for event in run.lines("events.jsonl") if event["kind"] == "failure"]
    # A killed worker's sockets may close before its parent has reported the signal.
    assert len(causes) == kills and set(causes) <= {"SIGKILL", "its connection ended"}, run.text()
    assert on_device.sha_of(run, failures=kills) == sha_of_one_worker(case, command)
    assert "waited for each other" not in run.text(), run.text()


def epochs_of(run):
    return sum(event["kind"] == "epoch" for event in run.lines("events.jsonl"))


@pytest.mark.slow
def test_the_survivor_leaves_a_call_that_waits_for_a_dead_replica(case):
    run = run_job(case, "train", replicas=2, blocks="0.1", faults=["kill:connect:1:1"])
    assert_only_kills(case, "train", run, kills=1)


# The lighthouse ends an epoch without progress after ten heartbeats, but at least 2 s.
@pytest.mark.soak
@pytest.mark.parametrize("command", COMMANDS)
@pytest.mark.parametrize(
    "blocks, heartbeat_ms", [("0.1", 1000), ("3", 250), ("4,0.5", 250), ("30", 1000)]
)
def test_slow_connections_cost_no_epoch(case, command, blocks, heartbeat_ms):
    run = run_job(case, command, replicas=2, blocks=blocks, heartbeat_ms=heartbeat_ms)
    assert_only_kills(case, command, run, kills=0)
    assert epochs_of(run) == 1, run.text()
    if blocks == "30":
        assert run.text().count(ANNOUNCEMENT) == 1, run.text()


@pytest.mark.soak
@pytest.mark.parametrize("command", COMMANDS)
def test_deaths_during_connections_cost_only_the_dead(case, command):
    # The second kill comes while the survivors of the first one reconnect.
    again = {"faults": ["kill:connect:2:1"], "inject": ["kill:replica=2,step=2"]}
    run = run_job(case, command, replicas=3, blocks="3", **again)
    assert_only_kills(case, command, run, kills=2)
    # With shards, a process first connects to its own replica, and then to the others.
    others = [
        {"replicas": 3, "blocks": "12,0.1", "faults": ["kill:connect:1:0"]},
        {"replicas": 2, "shards": 2, "blocks": "3", "faults": ["kill:connect:1:1"]},
        {"replicas": 2, "shards": 2, "blocks": "0.1,12,1", "faults": ["kill:connect:2:1"]},
    ]
    for arguments in sample(others, 1):
        assert_only_kills(case, command, run_job(case, command, **arguments), kills=1)
