"""torchtitan 0.5 trains as torchft groups through failures of processes and hosts.

TESON_TEST_GROUP_FAILURES sets the number of failures. With TESON_TEST_TIMELINE=FOLDER, each run
leaves a file there, which tools/site/groups_figure.py draws.
"""

import json
import os
import random
import signal
import time
from pathlib import Path

import pytest
import with_torchft
from sweeps import SEED, sample
from titan_groups import Groups, OnKubernetes, OnSlurm, group_program, submit
from torchrunning import MATCHES, TWO, expect, start

FAILURES = int(os.environ.get("TESON_TEST_GROUP_FAILURES", 20))
LOST_HOSTS = 2 if FAILURES > 4 else 1
CLUSTERS = {"slurm": OnSlurm, "kubernetes": OnKubernetes}
SHAPES = {"4x1": (4, 1), "2x2": (2, 2)}
JOBS = [
    (where, way, shape) for where in CLUSTERS for way in ("torchrun", "run") for shape in SHAPES
]


def inject_failures(cluster, groups):
    """Fails one group at a time, once all groups train together. Returns the failures."""
    dice = random.Random(SEED)
    lost_hosts = dice.sample(range(FAILURES), LOST_HOSTS)
    starts = [1] * groups.count
    failures = []
    groups.wait_until_all_train(starts, steps=6)
    for number in range(FAILURES):
        pids = {group: groups.pids(group) for group in range(groups.count)}
        assert all(len(each) == groups.ranks for each in pids.values()), pids
        time.sleep(dice.uniform(0, 2))
        if number in lost_hosts:
            # The loss of the controller's host would restart all groups.
            hosts = {group: cluster.host_of(each[0]) for group, each in pids.items()}
            victim = dice.choice([g for g in hosts if hosts[g] != cluster.controllers_host()])
            cluster.lose(hosts[victim])
        else:
            victim = dice.randrange(groups.count)
            os.kill(dice.choice(pids[victim]), signal.SIGKILL)
        failures.append({"time": time.time(), "of": "host" if number in lost_hosts else "process"})
        print(f"failure {number + 1}: a {failures[-1]['of']} of group {victim}", flush=True)
        starts[victim] += 1
        groups.wait_until_all_train(starts)
        del pids[victim]
        assert pids == {group: groups.pids(group) for group in pids}, groups.output()
    return failures


def assert_groups_agree(steps):
    weights = {}
    for each in steps:
        assert weights.setdefault((each["step"], each["rank"]), each["weights"]) == each["weights"]


def kill_all_and_resume(groups):
    """Returns the step that all groups have loaded, with the very weights that it had before."""
    starts = [each + 1 for each in groups.starts()]
    groups.kill_all()
    before = groups.records("step")
    groups.wait_until_all_train(starts)
    loads = groups.records("load")[-groups.count * groups.ranks :]
    step = loads[0]["step"]
    assert 0 < step and before[-1]["step"] - 10 <= step, loads
    for load in loads:
        same = [e for e in before if (e["step"], e["rank"]) == (load["step"], load["rank"])]
        assert load["weights"] in [each["weights"] for each in same], load
    return step


@pytest.mark.slow
def test_a_killed_group_is_healed_while_the_other_trains_on(case):
    program = group_program(case, "--pause=1")
    run = start(case, "--replicas=2", *TWO, *program, **with_torchft.variables())
    groups = Groups(case, run, count=2, ranks=2)
    groups.wait_until_all_train([1, 1])
    os.kill(groups.pids(1)[-1], signal.SIGKILL)
    groups.wait_until_all_train([1, 2])
    last = groups.end()
    assert groups.starts() == [1, 2]
    assert_groups_agree(groups.records("step"))
    assert [groups.records("step", group)[-1]["step"] for group in (0, 1)] == [last, last]
    assert [failure["replica"] for failure in run.summary()["failures"]] == [1], run.text()
    assert "compares the groups' weights" in run.text() and "differ" not in run.text()


@pytest.mark.soak
@pytest.mark.parametrize("where, way, shape", sample(JOBS, 2))
def test_no_healthy_group_restarts_and_all_resume(case, where, way, shape):
    count, ranks = SHAPES[shape]
    program = group_program(case, "--pause=3")
    with CLUSTERS[where](count + LOST_HOSTS, case.folder) as cluster:
        run = submit(case, cluster, way, count, ranks, LOST_HOSTS, *program)
        groups = Groups(case, run, count, ranks)
        failures = inject_failures(cluster, groups)
        steps = groups.records("step")
        failures.append({"time": time.time(), "of": "all"})
        step = kill_all_and_resume(groups)
        last = groups.end()
    print(
        f"{steps[-1]['step']} steps, then all groups resumed from step {step}, and ended at {last}"
    )
    if folder := os.environ.get("TESON_TEST_TIMELINE"):
        timeline = {"failures": failures, "steps": groups.records("step")}
        Path(folder, f"{where}-{way}-{shape}.json").write_text(json.dumps(timeline))
    assert_groups_agree(steps)
    assert sum(groups.starts()) == 2 * count + FAILURES
    if way == "torchrun":
        (resumed,) = (each for each in run.lines("events.jsonl") if each["kind"] == "resumed")
        assert resumed["cause"].startswith(MATCHES), resumed
        assert "compares the groups' weights" in run.text()
        for alarm in ("differ", "without optimizer state", "not checked"):
            assert alarm not in run.text()


@pytest.mark.soak
@pytest.mark.parametrize("method", ["local_sgd", "diloco"])
def test_semi_synchronous_groups_draw_no_false_alarm(case, method):
    program = group_program(case, "--pause=0.5", f"--semi-sync={method}")
    run = start(case, "--replicas=2", *program, **with_torchft.variables())
    groups = Groups(case, run, count=2, ranks=1)
    groups.wait_until_all_train([1, 1], steps=3)
    groups.kill_all()
    groups.wait_until_all_train([2, 2])
    run.process.terminate()
    # torchtitan does not save DiLoCo's outer optimizer.
    verdict = MATCHES if method == "local_sgd" else "the state of an optimizer was not restored"
    assert "differ" not in expect(run, 1, "compares the groups' weights", verdict).text()
