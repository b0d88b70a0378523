"""A run on a real Kubernetes API server loses pods, nodes, and its controller with them: it goes on by itself, to the same weights.

Its pods are containers of the image that tools/Dockerfile builds."""

import json
import signal

from chain import events
from harness import main, wait_until
from images import built_image
from kubernetes import Kubernetes

# The rate does not depend on the number of steps: the faults decide how many there are.
SETS = ["optimizer.decay_steps=1000", "batch.lanes=6", "batch.sequences=2", "cluster.replicas=3", "checkpoint.every=50"]


def rejoins(run):
    return len(events(run, "rejoin"))


def suspend(cluster, run, whether="true"):
    """As Kueue does for a job that is more urgent."""
    cluster.kubectl("patch", "job", run, "--type=merge", f'--patch={{"spec":{{"suspend":{whether}}}}}')


def a_run_outlives_its_pods_and_nodes(case):
    with Kubernetes(5, case.folder, image=built_image()) as cluster:
        def start():
            return cluster.train(case, "long", "--nodes", "3", "--spares", "1", sets=["train.steps=1000000", *SETS])

        def node_of_another_pod():
            """One that trains, and has not the controller."""
            first = cluster.pods("long", 0)[-1]["spec"]["nodeName"]
            return next(node for node in cluster.working() if node != first)

        def wait(condition, seconds, complaint):
            wait_until(condition, seconds, lambda: f"{complaint}\n{run.text()[-3000:]}\n{cluster.logs()[-6000:]}")

        run = start()
        run.wait_step(25, 90)
        # Whoever looks may leave, and look again.
        run.process.send_signal(signal.SIGINT)
        assert run.wait(20).status == 130, run.text()
        run = start()

        node, before = node_of_another_pod(), rejoins(run)
        cluster.kubectl("delete", "pods", "--wait=false", "--grace-period=0", "--force", f"--field-selector=spec.nodeName={node}")
        wait(lambda: rejoins(run) > before, 60, "a deleted pod was not replaced")

        drained = node_of_another_pod()
        cluster.kubectl("drain", drained, "--force", "--delete-emptydir-data")
        wait(lambda: any(line["cause"] == "move" for line in events(run, "action")) and drained not in cluster.working(), 60,
             "no work left the drained node")
        cluster.kubectl("uncordon", drained)

        lost, before = node_of_another_pod(), rejoins(run)
        cluster.kill(lost)
        wait(lambda: rejoins(run) > before, 60, "no pod that stood by took the place of the lost one")
        running = f"--field-selector=spec.nodeName={lost},status.phase=Running"
        wait(lambda: not cluster.kubectl("get", "pods", running, "--output=name"), 180, "the pod of the lost node was not replaced")
        cluster.start_node(lost)

        cluster.kill(cluster.pods("long", 0)[-1]["spec"]["nodeName"])
        wait(lambda: events(run, "resumed"), 240, "the run did not resume")
        run.wait_step(run.step() + 20)
        suspend(cluster, "long")
        wait(lambda: events(run, "finished"), 60, "nothing was saved")
        cluster.kubectl("delete", "job", "long")
        assert run.wait(60).status == 1, run.text()
    ended = run.summary()
    plain = case.train("plain", sets=[f"train.steps={ended['steps']}", *SETS], seconds=1800)
    assert ended["weights_sha256"] == plain.summary()["weights_sha256"], ended


def a_run_makes_room_and_goes_on(case):
    with Kubernetes(2, case.folder, image=built_image()) as cluster:
        run = cluster.train(case, "patient", "--nodes", "2", sets=["train.steps=1000000"])
        run.wait_step(25, 90)
        suspend(cluster, "patient")
        wait_until(lambda: events(run, "finished"), 60, lambda: f"nothing was saved\n{cluster.logs()}")
        suspend(cluster, "patient", "false")
        wait_until(lambda: events(run, "resumed"), 120, lambda: f"the run did not go on\n{cluster.logs()}")
        assert [line["step"] for line in events(run, "finished")] == [line["step"] for line in events(run, "resumed")], "steps were lost"
        cluster.kubectl("delete", "job", "patient")
        assert run.wait(60).status == 1, run.text()


def the_first_pod_is_replaced_when_its_node_is_lost(case):
    with Kubernetes(3, case.folder, image=built_image()) as cluster:
        run = cluster.train(case, "first", "--nodes", "2", sets=["train.steps=1000000", "checkpoint.every=10"])
        run.wait_step(25, 90)
        cluster.kill(cluster.pods("first", 0)[-1]["spec"]["nodeName"])
        wait_until(lambda: events(run, "resumed"), 240, cluster.logs)
        assert ": it is replaced" in cluster.logs(), cluster.logs()


if __name__ == "__main__":
    main(a_run_outlives_its_pods_and_nodes, a_run_makes_room_and_goes_on, the_first_pod_is_replaced_when_its_node_is_lost)
