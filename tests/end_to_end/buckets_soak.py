"""Python models keep their hash under any bucket sizes and prefetch, on both routes."""

import namespaces
import on_compiler
import on_device
import on_hooks
from buckets_test import sizes
from harness import main
from on_hooks import sha_of, train


def hooks_keep_their_hash_with_any_prefetch(case):
    sets = [*on_hooks.job("Tangled", shards=2), "cluster.buckets=[]", "batch.microbatches=1"]
    settings = (sizes(0, 0), sizes(0, 100), sizes(100, 1))
    assert len({sha_of(train(case, sets + more, apart=True)) for more in settings}) == 1
    assert len({sha_of(on_device.train(case, sets + more, seconds=180)) for more in settings}) == 1


def lora_gets_automatic_buckets_on_both_routes(case):
    with namespaces.Cluster(2, case.folder) as cluster:
        cluster.limit("200mbit", ["login", *cluster.hosts])
        for route in ("compiler", "hooks"):
            more = [f"train.route={route}", "cluster.buckets=[]", "train.peak_tflops=0.002"]
            run = case.train(
                route,
                sets=on_compiler.job("lora", shards=2) + more,
                arguments=["--hosts", ",".join(cluster.hosts)],
                prefix=cluster.on_near(),
                env={"TESON_SSH": str(cluster.ssh)},
                seconds=180,
            )
            assert "for a measured" in run.text(), run.text()
            assert sha_of(run) == sha_of(train(case, on_compiler.job("lora") + more)), route


if __name__ == "__main__":
    main(hooks_keep_their_hash_with_any_prefetch, lora_gets_automatic_buckets_on_both_routes)
