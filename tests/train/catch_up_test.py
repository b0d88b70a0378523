"""A replacement copies the state from replicas that keep training."""

import re
import shutil

import pytest
from chain import events
from harness import ENDLESS, wait_until
from namespaces import Cluster

pytestmark = [pytest.mark.slow, pytest.mark.cpu_torch]


def wait_rejoin(run):
    wait_until(lambda: events(run, "rejoin"), 120, lambda: f"nobody rejoined\n{run.text()[-3000:]}")


def test_a_replacement_reads_no_checkpoint(case):
    sets = ["checkpoint.every=0", "cluster.replicas=3", "cluster.shards=2", "batch.lanes=6"]
    case.start(sets=[*ENDLESS, *sets]).stop_after(2)
    step = case.runs[0].summary()["steps"]
    run = case.start(sets=[*ENDLESS, *sets], inject=[f"kill:replica=1,step={step + 30}"])
    run.wait_step(step + 1)
    for manifest in (run.folder / "checkpoints").glob("*/*"):
        manifest.write_bytes(b"damaged")
    assert not events(run, "failure"), "the checkpoint was damaged too late"
    wait_rejoin(run)
    assert not list((run.folder / "checkpoints").glob("damaged*")), run.text()
    shutil.rmtree(manifest.parent)
    case.assert_same_bits(run.stop_after(10), [*sets, "cluster.shards=1"])


def test_a_link_that_cannot_catch_up_announces_the_pause(case):
    # The survivor's steps need 1 MB each, and the whole state is 3 MB.
    sets = ["checkpoint.every=0", "batch.sequences=1"]
    with Cluster(2, case.folder) as cluster:
        cluster.limit("4mbit")
        run = case.start(
            sets=[*ENDLESS, *sets],
            inject=["kill:replica=1,step=1"],
            arguments=["--hosts", ",".join(cluster.hosts)],
            prefix=cluster.on_near(),
            env={"TESON_SSH": str(cluster.ssh)},
        )
        wait_rejoin(run)
        run.stop_after(1)
    notice = r"replica 1 cannot catch up beside training.*pauses for about [\d.]+ s"
    assert re.search(notice, run.text()), run.text()
    case.assert_same_bits(run, sets)
