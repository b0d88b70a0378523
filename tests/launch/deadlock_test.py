"""The only replica is restarted after a deadlock, but not while it waits for data."""

import pytest
from launching import SCRIPTS, sha_of, start

pytestmark = [pytest.mark.soak, pytest.mark.waits]

# With this heartbeat, a deadlock may last 36 s, and any other stall 180 s.
SETS = ["cluster.heartbeat_ms=30", "checkpoint.every=2"]


@pytest.mark.parametrize("shards", [1, 2])
def test_only_a_deadlock_of_the_only_replica_is_ended_early(case, shards):
    stalls = [
        ("none", 0),
        ("event", shards - 1),
        ("sleep", 0),
        ("server", shards - 1),
        ("queue", 0),
        ("prefetcher", 0),
    ]
    runs = {}
    for kind, shard in stalls:
        command = [SCRIPTS / "stalled_pass.py", kind, shard]
        runs[kind] = start(case, kind, command, sets=SETS, options=["--shards", shards])
        runs[kind].wait_step(4)  # Short heartbeats need idle cores.
    for kind, run in runs.items():
        assert run.wait(600).status == 0, run.text()
        causes = [each["cause"] for each in run.summary()["failures"]]
        assert len(causes) == (kind in ("event", "sleep")), f"{kind}: {run.text()}"
        assert sha_of(run) == sha_of(runs["none"])
