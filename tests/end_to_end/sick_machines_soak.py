"""Machines and workers that fail in ways that take longer to show: each time the events say why what was done, and the weights stay the same."""

import contextlib
import os
import random
import signal
import threading
import time

from chain import chain, events, seconds
from harness import main, wait_until
from namespaces import Cluster
from sick_machines_test import GPU_IS_GONE, no_step_was_repeated, start
from slurm import Slurm

SETS = ["train.steps=1000", "batch.lanes=6", "batch.sequences=2"]


def sha_of(case, steps, *sets):
    return case.train("plain", sets=[f"train.steps={steps}", "batch.lanes=6", "batch.sequences=2", *sets], seconds=300).summary()["weights_sha256"]


def worker_of(run, replica):
    """The process that writes the replica's log."""
    for pid in run.processes():
        with contextlib.suppress(OSError):
            if os.readlink(f"/proc/{pid}/fd/1").endswith(f"/worker-{replica}.log"):
                return pid
    raise AssertionError(f"replica {replica} has no process")


@contextlib.contextmanager
def slowed_down(pid):
    """The process stands still for three quarters of the time."""
    ending = threading.Event()

    def slow():
        with contextlib.suppress(ProcessLookupError):
            while not ending.is_set():
                os.kill(pid, signal.SIGSTOP)
                time.sleep(0.06)
                os.kill(pid, signal.SIGCONT)
                time.sleep(0.02)

    thread = threading.Thread(target=slow)
    thread.start()
    try:
        yield
    finally:
        ending.set()
        thread.join()


def a_slow_worker_is_named_and_gets_less_to_do(case):
    sets = ["batch.lanes=8", "cluster.replicas=2", "optimizer.schedule=wsd", "checkpoint.every=0"]
    run = case.start("slow", sets=["train.steps=100000", *sets])
    run.wait_step(10)
    with slowed_down(worker_of(run, 1)):
        wait_until(lambda: events(run, "evidence"), 180, run.text)
        run.wait_step(run.step() + 10)
        lanes = [lane["replica"] for lane in run.lines("ledger.jsonl")[-1]["lanes"]]
    run.process.send_signal(signal.SIGINT)
    assert run.wait(60).status == 130, run.text()
    evidence = events(run, "evidence")[0]
    assert evidence["replica"] == 1 and evidence["cause"].startswith("slow: ") and "phase compute" in evidence["cause"], evidence
    assert lanes.count(1) < 4, lanes
    assert not events(run, "failure"), run.text()
    summary = run.summary()
    plain = case.train("plain", sets=[f"train.steps={summary['steps']}", *sets], seconds=300)
    assert summary["weights_sha256"] == plain.summary()["weights_sha256"], summary


def a_machine_that_was_cut_off_with_a_living_worker_does_no_harm(case):
    with Cluster(4, case.folder) as cluster:
        run = start(case, cluster, "zombie", "--steps", "1000", "--set", "checkpoint.every=50")
        run.wait_step(20)
        cut = cluster.working()[0]
        cluster.cut(cut)
        wait_until(lambda: events(run, "rejoin"), 30, run.text)
        time.sleep(20)
        cluster.join(cut)
        assert run.wait(300).status == 0, run.text()
    replica = events(run, "failure")[0]["replica"]
    failure, _, _, epoch = chain(run, replica, "replace", cut)
    assert seconds(failure, epoch) < 10, run.text()
    no_step_was_repeated(run)
    checkpoints = [line["step"] for line in events(run, "checkpoint")]
    assert checkpoints == sorted(set(checkpoints)), "two have written the same checkpoint"
    assert run.summary()["weights_sha256"] == sha_of(case, 1000)


def who_only_observes_decides_the_same_and_does_nothing(case):
    with Cluster(4, case.folder) as cluster:
        run = start(case, cluster, "observes", "--health", "observe")
        run.wait_step(10)
        working = cluster.working()
        cluster.say_as_kernel(working[0], GPU_IS_GONE)
        wait_until(lambda: events(run, "decision"), 20, run.text)
        run.wait_step(run.step() + 50)
        assert cluster.working() == working
        assert run.wait().status == 0, run.text()
    assert [line["cause"].split(":")[0] for line in events(run, "decision")] == ["move"], run.text()
    assert not events(run, "action"), run.text()


def a_node_that_slurm_drains_is_left_before_it_is_gone(case):
    with Slurm(4, case.folder) as slurm:
        run = case.start("drain", sets=[*SETS, "train.steps=3000"], arguments=["--nodes", "3", "--spares", "1"], prefix=slurm.prefix, env=slurm.environment())
        run.wait_step(25, 60)
        drained = next(name for name in slurm.nodes[1:] if slurm.trains(name))
        began = time.monotonic()
        slurm.run("scontrol", "update", f"nodename={drained}", "state=drain", "reason=the fan is loud")
        wait_until(lambda: not slurm.trains(drained), 60, run.text)
        took = time.monotonic() - began
        assert took < 40, took
        print(f"drained: empty after {took:.1f} s")
        assert run.wait(300).status == 0, run.text()
    evidence, _, action, epoch = chain(run, events(run, "action")[0]["replica"], "move", drained)
    assert evidence["cause"] == "SLURM drains it: the fan is loud", evidence
    print(f"others went on with the new one {seconds(action, epoch):.2f} s after the old one's end")
    no_step_was_repeated(run)
    assert run.summary()["weights_sha256"] == sha_of(case, 3000)


def the_worker_that_hangs_is_named_each_time(case):
    choose = random.Random(1)
    hangs = []
    for step in range(20, 201, 20):
        # One that has just failed may not be back yet.
        away = {replica for replica, _ in hangs[-2:]}
        hangs.append((choose.choice([replica for replica in range(4) if replica not in away]), step))
    run = case.train("hangs", sets=["train.steps=230", "batch.lanes=4", "cluster.replicas=4"], seconds=300,
                     inject=[f"hang:replica={replica},step={step},phase=reduce" for replica, step in hangs])
    found = [(line["replica"], line["step"] + 1, line["cause"]) for line in events(run, "failure")]
    assert found == [(replica, step, "hang") for replica, step in hangs], found
    chain(run, hangs[0][0], "start again")
    plain = case.train("plain", sets=["train.steps=230", "batch.lanes=4", "cluster.replicas=4"])
    assert run.summary()["weights_sha256"] == plain.summary()["weights_sha256"]


def a_job_that_is_requeued_goes_on_where_it_was(case):
    with Slurm(3, case.folder) as slurm:
        run = case.start("requeued", sets=SETS, arguments=["--nodes", "3"], prefix=slurm.prefix, env=slurm.environment())
        run.wait_step(50, 60)
        job = (run.folder / "slurm.job").read_text()
        slurm.run("scontrol", "requeue", job)
        wait_until(lambda: events(run, "resumed"), 60, run.text)
        assert run.wait(300).status == 0, run.text()
    assert [line["step"] for line in events(run, "finished")][0] == events(run, "resumed")[0]["step"], "steps were lost"
    assert run.summary()["steps"] == 1000
    assert run.summary()["weights_sha256"] == sha_of(case, 1000)


if __name__ == "__main__":
    main(a_machine_that_was_cut_off_with_a_living_worker_does_no_harm, who_only_observes_decides_the_same_and_does_nothing,
         a_node_that_slurm_drains_is_left_before_it_is_gone, the_worker_that_hangs_is_named_each_time,
         a_slow_worker_is_named_and_gets_less_to_do, a_job_that_is_requeued_goes_on_where_it_was)
