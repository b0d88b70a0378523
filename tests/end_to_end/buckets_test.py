# ctest: parallel
"""Bucket sizes and prefetch, chosen or set by hand, change neither the weights nor a resume."""

import json
import re

import namespaces
import on_device
from chain import events
from harness import APART, ENDLESS, main, wait_until

# Four blocks of 0.8 MiB, and an embedding and a head of 1 MiB.
MODEL = [
    "model.hidden=128",
    "model.layers=4",
    "model.feed_forward=384",
    "model.vocabulary=2048",
    "model.tied_head=false",
    "batch.lanes=4",
    "batch.sequences=1",
    "batch.sequence_length=32",
]
SHARDED = [*MODEL, "cluster.shards=2", "cluster.share=weights"]


def sizes(bucket_mb, prefetch_mb):
    return [f"cluster.bucket_mb={bucket_mb}", f"cluster.prefetch_mb={prefetch_mb}"]


def a_run_resumes_with_other_sizes_and_keeps_its_hash(case):
    for more in (sizes(0, 0), sizes(2, 100), [*sizes(1, 0), "cluster.share=gradients"]):
        run = case.start(sets=[*SHARDED, *ENDLESS, "cluster.replicas=1", *more], prefix=APART)
        run.stop_after(2)
    case.assert_same_bits(run, MODEL)


def a_pattern_that_matches_no_module_is_named(case):
    patterns = 'cluster.buckets=["model.layer.*", "*.mlp", "lm_head"]'
    text = case.train(sets=[*SHARDED, "cluster.replicas=1", "train.steps=1", patterns]).text()
    assert re.findall(r"cluster.buckets: '(.*)' matches no module", text) == ["model.layer.*"], text


def saved_pieces(run):
    """Each of two workers saves a piece of every bucket, unless it has none of a small one."""
    manifest = max(run.folder.glob("checkpoints/inc-*/manifest.json"))
    return len(json.loads(manifest.read_text())["checkpoint"]["sections"][0]["pieces"])


def a_replacement_takes_the_sizes_chosen_for_the_measured_link(case):
    with namespaces.Cluster(4, case.folder) as cluster:
        cluster.limit("200mbit", ["login", *cluster.hosts])
        # So slow a CPU could hide the collectives of small buckets. The default makes only two.
        run = case.start(
            sets=[*SHARDED, *ENDLESS, "cluster.replicas=2", "train.peak_tflops=0.002"],
            inject=["kill:replica=1,step=2"],
            arguments=["--hosts", ",".join(cluster.hosts)],
            prefix=cluster.on_near(),
            env={"TESON_SSH": str(cluster.ssh)},
        )
        wait_until(lambda: events(run, "rejoin"), 120, run.text)
        run.stop_after(1)
    ((buckets, gbps),) = re.findall(r"buckets: (\d+) .* a measured (\S+) Gbit/s", run.text())
    assert 0 < float(gbps) < 0.5, run.text()
    assert 2 < int(buckets) <= saved_pieces(run) + 1 <= 2 * int(buckets) + 1, run.text()
    assert "bucket_mb" not in (run.folder / "config.toml").read_text()
    case.assert_same_bits(run, MODEL)


def a_device_keeps_its_hash_with_any_sizes(case):
    sets = [*MODEL, "cluster.buckets=[]", "train.steps=3"]
    plain = on_device.sha_of(on_device.train(case, [*sets, *on_device.mesh(1, 1)]))
    for more in (sizes(0, 0), sizes(0, 100), []):
        run = on_device.train(case, [*sets, *on_device.mesh(1, 2), *more])
        assert on_device.sha_of(run) == plain, more
    assert "buckets: " in run.text(), run.text()


if __name__ == "__main__":
    main(
        a_run_resumes_with_other_sizes_and_keeps_its_hash,
        a_pattern_that_matches_no_module_is_named,
        a_replacement_takes_the_sizes_chosen_for_the_measured_link,
        a_device_keeps_its_hash_with_any_sizes,
    )
