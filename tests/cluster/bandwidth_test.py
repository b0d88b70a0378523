"""The admission of GPU hosts measures their links, here in network namespaces."""

import namespaces
import on_device
import pytest
from harness import ENDLESS

pytestmark = pytest.mark.slow


def test_a_slow_link_is_named_and_its_host_still_trains(case):
    device = on_device.environment(count=1, allow_sync=1)
    with namespaces.Cluster(3, case.folder) as cluster:
        shaper = ["root", "tbf", "rate", "8mbit", "burst", "16kb", "latency", "200ms"]
        namespaces.run("tc", "-n", cluster.prefix + "n2", "qdisc", "add", "dev", "line", *shaper)
        run = case.start(
            sets=[*on_device.SETS[1:], *ENDLESS, "cluster.replicas=3"],
            arguments=["--hosts=n1,n2,n3", "--gpus-per-node=1"],
            prefix=cluster.on_near(),
            env={**device, "TESON_SSH": str(cluster.ssh), "TESON_HOST_STAGING": "1"},
        )
        run.wait_text("host 'n2' has a slow network link")
        run.stop_after(1)
    # Only what the host sends is limited, which is half of an echo's bytes.
    rate = float(run.text().split("slow network link: ")[1].split()[0])
    assert 0 < rate <= 40, run.text()
    placed = [line["host"] for line in run.lines("events.jsonl") if line["kind"] == "placed"]
    assert placed == cluster.hosts, run.text()
