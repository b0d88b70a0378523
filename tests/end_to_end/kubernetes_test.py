# ctest: parallel
"""`teson train --on kubernetes` on a real API server with its controllers; pods are processes (kubelet.py)."""

import subprocess
import time

from harness import TESON, TINY, main
from kubernetes import Kubernetes

SETS = ["train.steps=60", "batch.lanes=6", "batch.sequences=2", "cluster.replicas=3"]


def one_command_trains_on_a_cluster(case):
    with Kubernetes(3, case.folder) as cluster:
        began = time.monotonic()
        run = cluster.train(case, "first", "--nodes", "3", sets=SETS)
        run.wait_step(1, 60)
        print(f"first step {time.monotonic() - began:.1f} s after the command")
        assert run.wait().status == 0, f"{run.text()}\n{cluster.logs()}"
        assert "weights sha256" in run.text(), run.text()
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
        for more in ([], ["--claim", "data", "--limits", "nvidia.com/gpu=8,memory=64Gi", "--spares", "2", "--encrypt", "--inject", "kill:every=10s,seed=1"]):
            words = [TESON, "train", TINY, "--on", "kubernetes", "--nodes", "4", "--image", "registry.example/teson:0.1", "--print", *more]
            printed = subprocess.run(words, check=True, capture_output=True, text=True).stdout
            # Fields that the API's schemas do not have, and pods that may do too much, are refused.
            made = cluster.kubectl("create", "--namespace=strict", "--dry-run=server", "--validate=strict", "--filename=-", "--output=name", text=printed)
            assert made.split() == ["secret/tiny", "service/tiny", "serviceaccount/tiny", "role.rbac.authorization.k8s.io/tiny",
                                    "rolebinding.rbac.authorization.k8s.io/tiny", "job.batch/tiny"], made


if __name__ == "__main__":
    main(one_command_trains_on_a_cluster, what_fails_for_good_is_not_tried_again, the_objects_are_what_a_strict_cluster_takes)
