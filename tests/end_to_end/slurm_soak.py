"""A job on a real SLURM loses a node, then the one with its controller: it goes on by itself, to the same weights."""

import os
import shutil
import signal
import subprocess

from chain import events, seconds
from gpu_nodes import GpuNodes
from harness import ENDLESS, TESON, main, wait_until
from slurm import Slurm, children_of

SETS = ["train.steps=2000", "batch.lanes=6", "batch.sequences=2", "checkpoint.every=20"]


def a_job_outlives_its_nodes(case):
    with Slurm(5, case.folder) as slurm:
        def start(*arguments):
            return case.start("job", sets=SETS, arguments=["--nodes", "3", *arguments], prefix=slurm.prefix, env=slurm.environment())

        run = start("--spares", "1")
        run.wait_step(25, 60)
        # Whoever looks may leave, and look again.
        os.kill(*children_of(run.process.pid), signal.SIGINT)
        run.wait(10)
        run = start()
        # The controller is on the first one. Any of the others may stand by.
        lost = next(name for name in slurm.nodes[1:] if slurm.trains(name))
        slurm.kill_node(lost)
        wait_until(lambda: events(run, "rejoin"), 60, lambda: f"no spare node took its place\n{run.text()[-3000:]}")
        assert len(events(run, "started")) == 1, "the job was started again"
        # Three nodes are left: enough, without one that stands by.
        slurm.kill_node("n1")
        wait_until(lambda: events(run, "resumed"), 240, lambda: f"the job did not resume\n{run.text()[-3000:]}")
        assert run.wait(200).status == 0, run.text()
    assert run.summary()["weights_sha256"] == case.train("plain", sets=SETS, seconds=300).summary()["weights_sha256"]


# Storage on which each checkpoint takes 30 s.
SLOW_RENAME = """
#include <fcntl.h>
#include <stdio.h>
#include <string.h>
#include <unistd.h>
int rename(const char* from, const char* to) {
  const char* name = strrchr(to, '/');
  if (name && strncmp(name, "/inc-", 5) == 0 && !strchr(name, '.'))
    for (unsigned left = 30; left > 0;) left = sleep(left);
  return renameat(AT_FDCWD, from, AT_FDCWD, to);
}
"""


def slow_storage(case):
    subprocess.run(["cc", "-shared", "-fPIC", "-xc", "-", "-o", case.folder / "slow.so"], input=SLOW_RENAME, text=True, check=True)
    return {"LD_PRELOAD": str(case.folder / "slow.so")}


def no_step_was_lost(run):
    assert [line["step"] for line in events(run, "finished")][:1] == [line["step"] for line in events(run, "resumed")], run.text()[-3000:]


def a_job_without_spares_is_requeued_without_its_bad_node(case):
    for replicas in (2, 1):
        folder = case.folder / str(replicas)
        folder.mkdir()
        with Slurm(3, folder, gpus=1) as slurm:
            nodes = GpuNodes(case, slurm)
            run = nodes.start(f"requeued-{replicas}", "--nodes=2", "--gpus-per-node=1", sets=[f"cluster.shards={2 // replicas}", "checkpoint.every=5"])
            run.wait_step(12)
            broken = nodes.working()[0]
            nodes.fail_every_start(broken)
            wait_until(lambda: events(run, "resumed"), 180, run.text)
            assert slurm.run("squeue", "--noheader", "--format=%x") == broken, run.text()
            assert set(nodes.working()) == set(slurm.nodes) - {broken}, run.text()
            if replicas > 1:
                no_step_was_lost(run)
            nodes.stop_and_compare(run)
        shutil.rmtree(nodes.programs)


def a_job_that_fails_on_every_node_is_not_requeued_for_ever(case):
    with Slurm(4, case.folder, gpus=1) as slurm:
        nodes = GpuNodes(case, slurm)
        run = nodes.start("doomed", "--nodes=2", "--gpus-per-node=1", sets=["checkpoint.every=5"])
        run.wait_step(7)
        for node in slurm.nodes:
            nodes.fail_every_start(node)
        assert run.wait(240).status == 1 and "no GPU" in run.summary()["reason"], run.text()
    assert len(events(run, "started")) == 2, run.text()
    assert (run.folder / "bad_hosts.tsv").read_text() == "", "the nodes were blamed for it"


def a_job_that_fails_on_a_whole_small_partition_ends_and_blames_no_node(case):
    with Slurm(2, case.folder, gpus=1) as slurm:
        nodes = GpuNodes(case, slurm)
        run = nodes.start("small", "--nodes=2", "--gpus-per-node=1", sets=["checkpoint.every=5"])
        run.wait_step(7)
        for node in slurm.nodes:
            nodes.fail_every_start(node)
        assert run.wait(120).status == 1 and "no GPU" in run.summary()["reason"], run.text()
        assert (run.folder / "bad_hosts.tsv").read_text() == "", "the nodes were blamed for it"
        # A replica that spans both nodes blames only one of them.
        run = nodes.start("small", "--nodes=2", "--gpus-per-node=1", sets=["checkpoint.every=5", "cluster.shards=2"])
        assert run.wait(120).status == 1 and "1 of 2 nodes are healthy" in run.summary()["reason"], run.text()
    assert len(events(run, "started")) == 2, run.text()
    assert (run.folder / "bad_hosts.tsv").read_text() == "", "a node was blamed for it"


def a_watched_run_gets_other_nodes_for_one_that_fails_admission_and_one_that_is_lost(case):
    with Slurm(4, case.folder, apart=case.folder / "apart", gpus=1) as slurm:
        nodes = GpuNodes(case, slurm)
        nodes.fail_admission("n2")
        run = nodes.start("apart/watched", "--nodes=2", "--gpus-per-node=1", "--from-here", sets=["checkpoint.every=0"])
        run.wait_step(5, 180)
        lost = nodes.working()[0]
        assert "n2" not in nodes.working(), run.text()
        slurm.kill_node(lost)
        wait_until(lambda: events(run, "resumed"), 240, run.text)
        run.wait_step(run.step() + 2)
        assert set(nodes.working()) == {"n1", "n3", "n4"} - {lost}, run.text()
        assert events(run, "resumed")[0]["step"] == events(run, "finished")[-1]["step"] >= 5, run.text()
        os.kill(*children_of(run.process.pid), signal.SIGINT)
        run.wait()
        wait_until(lambda: slurm.run("squeue", "--noheader", "--states=RUNNING,PENDING") == "", 60, lambda: "nodes were not given back")
    assert len(events(run, "started")) == 3, run.text()
    nodes.compare(run)


def a_watched_run_saves_before_its_time_limit_and_goes_on(case):
    with Slurm(2, case.folder, apart=case.folder / "apart") as slurm:
        run = case.start("apart/timed", sets=[*ENDLESS, "checkpoint.interval=off", "checkpoint.every=0"],
                         arguments=["--nodes=2", "--from-here", "--sbatch=--time=1"], prefix=slurm.prefix, env=slurm.environment())
        wait_until(lambda: events(run, "resumed"), 240, run.text)
        no_step_was_lost(run)
        assert "time limit is near" in run.text(), run.text()
        run.wait_step(run.step() + 2)
        os.kill(*children_of(run.process.pid), signal.SIGINT)
        run.wait()
    case.assert_same_bits(run, [])


def a_requeue_waits_for_a_slow_checkpoint_and_keeps_the_users_exclusions(case):
    with Slurm(4, case.folder, gpus=1) as slurm:
        nodes = GpuNodes(case, slurm)
        run = nodes.start("slow", "--nodes=2", "--gpus-per-node=1", "--sbatch=--exclude=n4",
                          sets=["checkpoint.every=0", "checkpoint.interval=off", "cluster.grace_seconds=15"],
                          prefix=["env", "LD_PRELOAD=" + slow_storage(case)["LD_PRELOAD"]])
        run.wait_step(5)
        nodes.fail_every_start("n2")
        wait_until(lambda: events(run, "resumed"), 300, run.text)
        no_step_was_lost(run)
        assert slurm.run("squeue", "--noheader", "--format=%x") in ("n2,n4", "n[2,4]"), run.text()


def a_time_limit_that_leaves_no_checkpoint_ends_the_job(case):
    with Slurm(1, case.folder) as slurm:
        run = case.start("unsaved", sets=[*ENDLESS, "checkpoint.every=0", "checkpoint.interval=off", "cluster.grace_seconds=5"],
                         arguments=["--nodes=1", "--sbatch=--time=3"], prefix=slurm.prefix, env={**slurm.environment(), **slow_storage(case)})
        assert run.wait(240).status == 1 and "without a new checkpoint" in run.summary()["reason"], run.text()
    assert len(events(run, "started")) == 1, run.text()


def a_killed_agent_returns_and_a_lost_node_is_replaced_by_a_requeue(case):
    with Slurm(3, case.folder) as slurm:
        # Such filters must not hide the job.
        environment = {**slurm.environment(), "SQUEUE_STATES": "FAILED", "SQUEUE_PARTITION": "urgent"}
        run = case.start("lost", sets=ENDLESS, arguments=["--nodes", "2"], prefix=slurm.prefix, env=environment)
        run.wait_step(25, 60)
        os.kill(*slurm.processes("n2", "teson", "host"), signal.SIGKILL)
        wait_until(lambda: events(run, "rejoin"), 60, run.text)
        slurm.kill_node("n2")
        wait_until(lambda: events(run, "resumed"), 240, run.text)
        no_step_was_lost(run)
        assert slurm.trains("n3") and run.process.poll() is None, run.text()


def agents_start_again_on_the_nodes_that_are_left(case):
    with Slurm(3, case.folder) as slurm:
        run = case.start("again", sets=ENDLESS, arguments=["--nodes=2", "--spares=1"], prefix=slurm.prefix, env=slurm.environment())
        run.wait_step(25, 60)
        slurm.kill_node("n3")
        wait_until(lambda: slurm.run("squeue", "--noheader", "--format=%D") == "2", 120, run.text)
        slurm.run("scancel", "--signal=KILL", (run.folder / "slurm.job").read_text() + ".0")
        wait_until(lambda: "trying again" in run.text(), 60, run.text)
        run.wait_step(run.step() + 10)
    assert len(events(run, "started")) == 1, run.text()


def a_time_limit_that_leaves_no_step_ends_the_job(case):
    with Slurm(1, case.folder) as slurm:
        # The workers take longer to start than the job has.
        shutil.copy(TESON, case.folder / "teson")
        (case.folder / "teson-worker").write_text("#!/bin/sh\nexec sleep 1000\n")
        (case.folder / "teson-worker").chmod(0o755)
        # A limit that the command names would be refused before the queue.
        slurm.run("scontrol", "update", "PartitionName=main", "MaxTime=1")
        run = case.start("short", arguments=["--nodes=1"], program=case.folder / "teson", prefix=slurm.prefix, env=slurm.environment())
        assert run.wait(120).status == 1 and "time limit leaves no time for a step" in run.text(), run.text()
    assert len(events(run, "started")) == 1, run.text()


def a_grace_time_that_is_too_short_is_named(case):
    with Slurm(1, case.folder) as slurm:
        slurm.run("scontrol", "update", "PartitionName=main", "GraceTime=5")
        run = case.start("warned", sets=[*ENDLESS, "checkpoint.every=10"], arguments=["--nodes=1"], prefix=slurm.prefix,
                         env={**slurm.environment(), **slow_storage(case)})
        wait_until(lambda: "GraceTime plus KillWait allows 15 s" in run.text(), 90, run.text)


def a_job_goes_on_when_its_time_is_over(case):
    with Slurm(2, case.folder) as slurm:
        # In minutes. SLURM gives notice 90 s before, or up to a minute earlier.
        environment = {**slurm.environment(), **slow_storage(case), "SBATCH_TIMELIMIT": "3"}
        run = case.start("long", sets=["train.steps=1000000", "checkpoint.interval=off", "checkpoint.every=0"], arguments=["--nodes", "2"], prefix=slurm.prefix, env=environment)
        wait_until(lambda: events(run, "resumed"), 240, lambda: f"the job did not go on\n{run.text()[-3000:]}")
        signalled = next(line for line in events(run, "warning") if "SIGTERM" in line["cause"])
        assert seconds(signalled, events(run, "checkpoint")[0]) >= 30, run.text()
        assert [line["step"] for line in events(run, "finished")] == [line["step"] for line in events(run, "resumed")], "steps were lost"


def a_job_makes_room_for_an_urgent_one_and_goes_on(case):
    with Slurm(2, case.folder) as slurm:
        run = case.start("patient", sets=["train.steps=1000000"], arguments=["--nodes", "2"], prefix=slurm.prefix, env=slurm.environment())
        run.wait_step(25, 60)
        slurm.run("sbatch", "--partition=urgent", "--exclusive", "--nodes=2", "--output=/dev/null", "--wrap=sleep 5")
        wait_until(lambda: events(run, "resumed"), 240, lambda: f"the job did not go on\n{run.text()[-3000:]}")
        assert [line["step"] for line in events(run, "finished")] == [line["step"] for line in events(run, "resumed")], "steps were lost"


if __name__ == "__main__":
    main(a_job_outlives_its_nodes, a_job_goes_on_when_its_time_is_over, a_job_makes_room_for_an_urgent_one_and_goes_on,
         a_job_without_spares_is_requeued_without_its_bad_node, a_job_that_fails_on_every_node_is_not_requeued_for_ever,
         a_killed_agent_returns_and_a_lost_node_is_replaced_by_a_requeue, a_time_limit_that_leaves_no_step_ends_the_job,
         a_grace_time_that_is_too_short_is_named, agents_start_again_on_the_nodes_that_are_left,
         a_job_that_fails_on_a_whole_small_partition_ends_and_blames_no_node,
         a_watched_run_gets_other_nodes_for_one_that_fails_admission_and_one_that_is_lost, a_watched_run_saves_before_its_time_limit_and_goes_on,
         a_requeue_waits_for_a_slow_checkpoint_and_keeps_the_users_exclusions, a_time_limit_that_leaves_no_checkpoint_ends_the_job)
