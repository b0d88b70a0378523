"""Bucket sizes and prefetch, chosen or set by hand, change neither the weights nor a resume."""

import json
import re

import namespaces
import on_compiler
import on_device
import on_hooks
import pytest
from chain import events
from harness import APART, ENDLESS, wait_until
from on_device import sha_of
from on_hooks import train
from operating import agents_of

pytestmark = pytest.mark.cpu_torch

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


@pytest.mark.slow
def test_a_run_resumes_with_other_sizes_and_keeps_its_hash(case):
    for more in (sizes(0, 0), sizes(2, 100), [*sizes(1, 0), "cluster.share=gradients"]):
        run = case.start(sets=[*SHARDED, *ENDLESS, "cluster.replicas=1", *more], prefix=APART)
        run.stop_after(2)
    case.assert_same_bits(run, MODEL)


@pytest.mark.slow
def test_a_pattern_that_matches_no_module_is_named(case):
    patterns = 'cluster.buckets=["model.layer.*", "*.mlp", "lm_head"]'
    text = case.train(sets=[*SHARDED, "cluster.replicas=1", "train.steps=1", patterns]).text()
    assert re.findall(r"cluster.buckets: '(.*)' matches no module", text) == ["model.layer.*"], text


def saved_pieces(run):
    """Each of two workers saves a piece of every bucket, unless it has none of a small one."""
    manifest = max(run.folder.glob("checkpoints/inc-*/manifest.json"))
    return len(json.loads(manifest.read_text())["checkpoint"]["sections"][0]["pieces"])


@pytest.mark.soak
def test_a_replacement_takes_the_sizes_chosen_for_the_measured_link(case):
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


@pytest.mark.soak
def test_a_device_keeps_its_hash_with_any_sizes(case):
    sets = [*MODEL, "cluster.buckets=[]", "train.steps=3"]
    plain = on_device.sha_of(on_device.train(case, [*sets, *on_device.mesh(1, 1)]))
    for more in (sizes(0, 0), sizes(0, 100), []):
        run = on_device.train(case, [*sets, *on_device.mesh(1, 2), *more])
        assert on_device.sha_of(run) == plain, more
    assert "buckets: " in run.text(), run.text()


@pytest.mark.soak
@pytest.mark.forks("torch")
def test_hooks_keep_their_hash_with_any_prefetch(case):
    sets = [*on_hooks.job("Tangled", shards=2), "cluster.buckets=[]", "batch.microbatches=1"]
    settings = (sizes(0, 0), sizes(0, 100), sizes(100, 1))
    assert len({sha_of(train(case, sets + more, apart=True)) for more in settings}) == 1
    assert len({sha_of(on_device.train(case, sets + more, seconds=180)) for more in settings}) == 1


@pytest.mark.soak
@pytest.mark.forks("transformers")
def test_lora_gets_automatic_buckets_on_both_routes(case):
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


@pytest.mark.soak
def test_a_job_that_starts_on_few_hosts_counts_a_whole_link_for_each_worker(case):
    with namespaces.Cluster(2, case.folder) as cluster:
        cluster.limit("200mbit", ["login", *cluster.hosts])
        run = case.start(
            sets=[*SHARDED, *ENDLESS, "cluster.replicas=8", "batch.lanes=16"],
            arguments=["--nodes=16", "--min-nodes=2", "--listen=tcp:10.97.54.1:0"],
            prefix=cluster.on_near(),
        )
        with agents_of(run) as join:
            for host in cluster.hosts:
                join(host, cluster.on(host))
            run.stop_after(1)
    # The share of eight workers on a host would be 0.025.
    assert 0.08 < float(re.search(r"a measured (\S+) Gbit/s", run.text())[1]) < 0.5, run.text()
