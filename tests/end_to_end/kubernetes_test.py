# ctest: parallel
"""`teson train --on kubernetes` on a real API server with its controllers; pods are processes (kubelet.py)."""

import contextlib
import os
import pathlib
import signal
import subprocess
import time

import on_device
from chain import events
from harness import ENDLESS, SOURCE, TESON, TINY, main, wait_until
from kubernetes import Kubernetes

SETS = ["train.steps=60", "batch.lanes=6", "batch.sequences=2", "cluster.replicas=3"]
SHIPPED = [("8b", "8"), ("70b", "64"), ("405b", "256")]


def one_command_trains_on_a_cluster(case):
    has_ipv6 = pathlib.Path("/proc/net/if_inet6").exists()
    with Kubernetes(3, case.folder, is_dual_stack=has_ipv6) as cluster:
        began = time.monotonic()
        run = cluster.train(case, "first", "--nodes", "3", sets=SETS)
        run.wait_step(1, 60)
        print(f"first step {time.monotonic() - began:.1f} s after the command")
        assert run.wait().status == 0, f"{run.text()}\n{cluster.logs()}"
        assert "weights sha256" in run.text(), run.text()
        assert ("machines at tcp:[2001:db8::" in run.text()) == has_ipv6, run.text()
        assert cluster.kubectl("get", "pods", "--field-selector=status.phase=Running", "--output=name") == "", "the nodes were not given back"
    assert "failure" not in [line["kind"] for line in run.lines("events.jsonl")]
    assert run.summary()["weights_sha256"] == case.train("plain", sets=SETS).summary()["weights_sha256"]


def what_fails_for_good_is_not_tried_again(case):
    with Kubernetes(2, case.folder) as cluster:
        run = cluster.train(case, "wrong", "--nodes", "2", sets=["data.corpus=/nowhere"]).wait()
        assert run.status == 1 and "/nowhere" in run.text(), run.text()
        assert len(cluster.pods("wrong", 0)) == 1, run.text()


def the_objects_are_what_a_strict_cluster_takes(case):
    with Kubernetes(0, case.folder) as cluster:
        cluster.kubectl("create", "namespace", "strict")
        cluster.kubectl("label", "namespace", "strict", "pod-security.kubernetes.io/enforce=restricted")
        for more in ([], ["--claim", "data", "--limits", "nvidia.com/gpu=8,memory=64Gi", "--spares", "2", "--encrypt", "--inject", "kill:every=10s,seed=1"],
                     ["--gpus-per-node", "1", "--gpu-resource", "amd.com/gpu", "--volume", "corpus:/corpus", "--node-selector", "fast=true"]):
            words = [TESON, "train", TINY, "--on", "kubernetes", "--nodes", "4", "--image", "registry.example/teson:0.1", "--print", *more]
            printed = subprocess.run(words, check=True, capture_output=True, text=True).stdout
            # Fields that the API's schemas do not have, and pods that may do too much, are refused.
            made = cluster.kubectl("create", "--namespace=strict", "--dry-run=server", "--validate=strict", "--filename=-", "--output=name", text=printed)
            assert made.split() == ["secret/tiny", "service/tiny", "serviceaccount/tiny", "role.rbac.authorization.k8s.io/tiny",
                                    "rolebinding.rbac.authorization.k8s.io/tiny", "job.batch/tiny"], made
        cluster.kubectl("create", "rolebinding", "user", "--namespace=strict", "--clusterrole=admin", "--user=user")
        on_gpus = ["--gpus-per-node", "8"]
        for config, more in [(TINY, ["--nodes", "2", "--set", "run.name=no"]), *((path, ["--nodes", "2"]) for path in SOURCE.glob("configs/f*.toml")),
                             *((SOURCE / f"configs/llama3_{size}.toml", ["--nodes", nodes, *on_gpus]) for size, nodes in SHIPPED)]:
            printed = subprocess.run([TESON, "train", config, "--on", "kubernetes", "--image", "none", "--dry-run", *more], capture_output=True, text=True, check=False)
            assert printed.returncode == 0, printed.stderr
            # A RoleBinding to a Role that a dry run has not made is refused, so these objects are real; without nodes no pod runs.
            made = cluster.kubectl("create", "--as=user", "--namespace=strict", "--validate=strict", "--filename=-", "--output=name", text=printed.stdout)
            assert len(made.split()) == 6, made


def a_namespace_admin_trains_on_tainted_gpu_nodes_and_a_bad_one_is_replaced(case):
    on_device.environment()
    sets = on_device.SETS[1:]
    with Kubernetes(3, case.folder) as cluster:
        for node in cluster.hosts:
            cluster.add_gpus(node, "team=ml:NoSchedule")
        (cluster.folder / "n2").mkdir()
        (cluster.folder / "n2/dead").touch()
        cluster.kubectl("label", "node", "n1", "n2", "pool=h100")
        run = cluster.train(case, "on_gpus", "--nodes", "2", "--gpus-per-node", "1", "--toleration", "team=ml:NoSchedule", "--node-selector", "pool=h100",
                            "--volume", "shared:/again", sets=sets)
        wait_until(lambda: "waiting for new pods" in run.text(), 90, lambda: f"{run.text()}\n{cluster.logs()}")
        cluster.kubectl("label", "node", "n3", "pool=h100")
        assert run.wait().status == 0, f"{run.text()}\n{cluster.logs()}"
        listings = list(cluster.folder.glob("n*/pods/on-gpus-0-*/pod/gpus"))
        assert [("GPU 0: " in path.read_text()) == (path.parts[-5] != "n2") for path in listings] == [True], listings
    assert "will not be replaced" not in run.text(), run.text()
    assert sorted(line["host"].split("/")[0] for line in run.lines("events.jsonl") if line["kind"] == "placed") == ["n1", "n3"], run.text()
    assert on_device.sha_of(run) == on_device.sha_of(on_device.train(case, []))


def the_controller_outlives_an_out_of_memory_kill_in_its_pod(case):
    def containers(node, word):
        """The PID namespaces in which the node's processes with this word in their command start others."""
        found = {}
        for pid in cluster.processes(node):
            with contextlib.suppress(OSError):
                if word in pathlib.Path(f"/proc/{pid}/cmdline").read_text().replace("\0", " "):
                    found[int(pid)] = os.readlink(f"/proc/{pid}/ns/pid_for_children")
        return found

    with Kubernetes(2, case.folder) as cluster:
        run = cluster.train(case, "hungry", "--nodes", "2", sets=[*ENDLESS, "train.evaluate_batches=1", "checkpoint.every=10"])
        run.wait_step(12, 90)
        node = cluster.pods("hungry", 0)[0]["spec"]["nodeName"]
        wait_until(lambda: len(containers(node, "teson-worker")) == 2, 60, lambda: f"expected a worker and the evaluator\n{run.text()}")
        (victim,) = set(containers(node, "teson-worker").values())
        # As cgroup v2 does when any process of the container exceeds the limit.
        os.kill(next(pid for pid, space in containers(node, "--kill-child").items() if space == victim), signal.SIGKILL)
        wait_until(lambda: events(run, "rejoin") and "it ran out of memory" in run.text(), 30, lambda: f"{run.text()}\n{cluster.logs()}")
        assert len(events(run, "started")) == 1 and not events(run, "resumed"), run.text()

        def may(*words):
            return cluster.kubectl("auth", "can-i", "--as=system:serviceaccount:default:hungry", *words, check=False) == "yes"

        assert may("patch", "jobs/hungry") and may("delete", "pods")
        for words in (["patch", "jobs/other"], ["create", "pods"], ["create", "pods", "--subresource=exec"], ["get", "pods", "--subresource=log"],
                      ["get", "secrets"], ["delete", "pods", "--namespace=kube-system"]):
            assert not may(*words), words
        cluster.kubectl("patch", "job", "hungry", "--type=merge", '--patch={"spec":{"suspend":true}}')
        wait_until(lambda: (run.folder / "summary.json").exists(), 60, cluster.logs)
    assert run.summary()["steps_lost"] == 0, run.summary()
    case.assert_same_bits(run, [])


def a_job_in_a_queue_does_not_grow(case):
    on_device.environment()
    with Kubernetes(2, case.folder) as cluster:
        for node in cluster.hosts:
            cluster.add_gpus(node)
        (cluster.folder / "n2").mkdir()
        (cluster.folder / "n2/dead").touch()
        cluster.kubectl("cordon", "n1", "n2")
        run = cluster.train(case, "queued", "--nodes", "2", "--gpus-per-node", "1", sets=on_device.SETS[1:])
        wait_until(lambda: cluster.kubectl("label", "job", "queued", "kueue.x-k8s.io/queue-name=team", check=False), 60, run.text)
        cluster.kubectl("uncordon", "n1", "n2")
        wait_until(lambda: "Kueue would suspend the Job" in run.text(), 90, lambda: f"{run.text()}\n{cluster.logs()}")
        assert cluster.kubectl("get", "job", "queued", "--output=jsonpath={.spec.parallelism}") == "2"
        # It cannot train on one node, so it gives both back.
        assert run.wait(120).status == 1 and "use --spares" in run.summary()["reason"], run.text()


if __name__ == "__main__":
    main(a_job_in_a_queue_does_not_grow, one_command_trains_on_a_cluster, what_fails_for_good_is_not_tried_again, the_objects_are_what_a_strict_cluster_takes,
         a_namespace_admin_trains_on_tainted_gpu_nodes_and_a_bad_one_is_replaced, the_controller_outlives_an_out_of_memory_kill_in_its_pod)
