# ctest: parallel
"""Machines that seem to be sick while a run trains on them: its work moves away before they fail, and no wrong alarm moves all of it."""

import on_device
from chain import chain, events
from harness import ENDLESS, TESON, main, wait_until
from namespaces import Cluster

SETS = ["train.steps=400", "batch.lanes=6", "batch.sequences=2", "cluster.replicas=3"]
GPU_IS_GONE = "NVRM: Xid (PCI:0000:3b:00): 79, pid='<unknown>', name=<unknown>, GPU has fallen off the bus."
PROGRAM_IS_WRONG = "NVRM: Xid (PCI:0000:3b:00): 13, pid=4711, Graphics SM Warp Exception"


def start(case, cluster, name, *arguments, sets=(), nodes=3):
    return case.start(name, sets=[*SETS, *sets], prefix=cluster.on_near(), env={"TESON_SSH": str(cluster.ssh)},
                      arguments=["--hosts", ",".join(cluster.hosts), "--nodes", str(nodes), *arguments])


def no_step_was_repeated(run):
    steps = [line["step"] for line in run.lines("metrics.jsonl")]
    assert steps == list(range(1, len(steps) + 1)), steps


def stop_after_the_move(run):
    def has_joined():
        action = events(run, "action")[0]
        return any(line["monotonic_ns"] > action["monotonic_ns"] and str(action["replica"]) in line["cause"].split()[1:] for line in events(run, "epoch"))
    wait_until(has_joined, 30, run.text)
    run.stop_after(30)


def work_leaves_a_machine_whose_gpu_is_gone(case):
    with Cluster(4, case.folder) as cluster:
        run = start(case, cluster, "moves", sets=ENDLESS)
        run.wait_step(10)
        working = cluster.working()
        fit, sick = working[:2]
        cluster.say_as_kernel(fit, PROGRAM_IS_WRONG)
        cluster.say_as_kernel(sick, GPU_IS_GONE)
        wait_until(lambda: events(run, "action") and sick not in cluster.working(), 20, run.text)
        stop_after_the_move(run)
    case.assert_same_bits(run, SETS)
    no_step_was_repeated(run)
    assert {line["host"] for line in events(run, "placed")} == set(working), run.text()
    assert run.summary()["failures"] == [], run.summary()
    evidence, _, action, _ = chain(run, events(run, "action")[0]["replica"], "move", sick)
    assert "the GPU is gone" in evidence["cause"] and action["host"] not in (fit, sick), (evidence, action)
    # On a busy machine a replica may be slow, too.
    assert [line["host"] for line in events(run, "evidence") if "replica" not in line] == [sick], run.text()


def an_alarm_on_most_machines_moves_the_work_of_one(case):
    with Cluster(5, case.folder) as cluster:
        run = start(case, cluster, "alarm", sets=ENDLESS)
        run.wait_step(10)
        working = cluster.working()
        fit, sick = [host for host in cluster.hosts if host not in working]
        cluster.say_as_kernel(sick, GPU_IS_GONE)
        wait_until(lambda: any("replica" not in line for line in events(run, "evidence")), 20, run.text)
        for host in working:
            cluster.say_as_kernel(host, GPU_IS_GONE)
        wait_until(lambda: len([line for line in events(run, "evidence") if "replica" not in line]) == 4 and events(run, "action"), 20, run.text)
        stop_after_the_move(run)
    case.assert_same_bits(run, SETS)
    assert [(line["cause"], line["host"]) for line in events(run, "action")] == [("move", fit)], run.text()
    assert "so many hosts are unhealthy at once that it may be a false alarm" in run.text(), run.text()


def the_only_replica_leaves_with_a_checkpoint(case):
    with Cluster(2, case.folder, apart=case.folder / "apart") as cluster:
        run = start(case, cluster, "apart/only", sets=[*ENDLESS, "cluster.replicas=1", "checkpoint.every=0"], nodes=1)
        run.wait_step(10)
        sick, = cluster.working()
        cluster.say_as_kernel(sick, GPU_IS_GONE)
        wait_until(lambda: events(run, "resumed"), 30, run.text)
        assert events(run, "resumed")[0]["step"] >= 10 and sick not in cluster.working(), run.text()
        run.stop_after(10)
    case.assert_same_bits(run, SETS)


def a_job_that_no_host_can_run_ends_and_blames_none(case):
    with Cluster(2, case.folder) as cluster:
        def train(name, status, *arguments, sets=(), **controls):
            run = case.train(name, status, sets=[*on_device.SETS, *sets], arguments=["--hosts=n1,n2", *arguments], prefix=cluster.on_near(),
                             env={"TESON_SSH": str(cluster.ssh), **on_device.environment(**controls)})
            listed = run.folder / "bad_hosts.tsv"
            assert not listed.exists() or listed.read_text() == "", run.text()
            return run.summary()["reason"]

        assert "expected 2 GPUs, found 1" in train("few", 1, "--gpus-per-node=2", count=1)
        # The admission check passes, and then every worker fails.
        broken = case.folder / "broken"
        broken.write_text(f"#!/bin/sh\nTESON_TEST_DEVICE_COUNT=0 exec {TESON.resolve()}-worker rank\n")
        broken.chmod(0o755)
        assert "no GPU" in train("mistake", 2, sets=[f"model.module={broken}", "cluster.buckets=[]"], count=1)


if __name__ == "__main__":
    main(work_leaves_a_machine_whose_gpu_is_gone, an_alarm_on_most_machines_moves_the_work_of_one, the_only_replica_leaves_with_a_checkpoint,
         a_job_that_no_host_can_run_ends_and_blames_none)
