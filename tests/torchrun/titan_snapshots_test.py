"""Each rank of torchtitan writes its part of a snapshot alone. The reference is real torchrun."""

import json
import re
import shutil
import zlib

import pytest
from torchrunning import LIBRARIES, MATCHES, expect, needs, start, torchrun, write_titans_data

pytestmark = [pytest.mark.soak, pytest.mark.forks("transformers")]

REPLICAS = "--parallelism.data_parallel_replicate_degree=2"
PIPELINE = ["--parallelism.pipeline_parallel_degree=2", "--training.local_batch_size=2"]
FROM_A_SNAPSHOT = rf"resumed from step 1[1-8] \({MATCHES}[^;]*; from a snapshot"


class Job:
    """It saves after step 10, loses a rank before step 19, and ends after step 20."""

    def __init__(self, case, ranks, *options, **variables):
        write_titans_data(case)
        self._case = case
        self._ranks = ranks
        self._options = options
        self._variables = needs("torchtitan") | variables

    def _words(self, out):
        return [f"--nproc-per-node={self._ranks}", LIBRARIES, "torchtitan", out, *self._options]

    def kill(self):
        """Returns the folder of the snapshot that the failed session has left."""
        (hold := self._case.folder / "hold").touch()
        words = ["--snapshots=0", "--max-restarts=0", *self._words("out")]
        run = start(self._case, *words, FAULTS="kill:19", HOLD=hold, **self._variables)
        expect(run, 1, "teson keeps a snapshot")
        newest = [each for each in run.lines("events.jsonl") if each["kind"] == "checkpoint"][-1]
        (folder,) = run.folder.glob(f"snapshots/*/step-{newest['step']}")
        return folder

    def finish(self, resume):
        words = ["--snapshots=0", "--max-restarts=0", *self._words("out")]
        text = expect(start(self._case, *words, **self._variables), 0).text()
        assert re.search(resume, text) and "differs" not in text and "in full" not in text, text
        plain = torchrun(self._case, *self._words("plain"), **self._variables)
        ours, theirs = (sorted(re.findall(r"weights \d \w{64}", each)) for each in (text, plain))
        assert ours == theirs and len(ours) == self._ranks
        return text


def test_beside_asynchronous_saves(case):
    job = Job(case, 2, "--checkpoint.async_mode=async")
    assert len(list(job.kill().glob("rank-*.pt"))) == 2
    job.finish(FROM_A_SNAPSHOT)


def test_under_hsdp_one_copy_writes_each_shard(case):
    job = Job(case, 4, REPLICAS)
    sizes = [each.stat().st_size for each in job.kill().glob("rank-*.pt")]
    own = sum(each.stat().st_size for each in case.folder.glob("out/checkpoint/step-10/*"))
    assert len(sizes) == 4 and sum(sizes) < 1.3 * own, (sizes, own)
    job.finish(FROM_A_SNAPSHOT)


def test_under_a_pipeline_of_sharded_stages(case):
    job = Job(case, 4, *PIPELINE, LAYERS=2)
    assert len(list(job.kill().glob("rank-*.pt"))) == 4
    job.finish(FROM_A_SNAPSHOT)


@pytest.mark.parametrize("kind", ["ddp", "released"])
def test_a_snapshot_with_a_joint_plan_loads(case, kind):
    job = Job(case, 2, REPLICAS) if kind == "ddp" else Job(case, 2, JOINT_SNAPSHOTS=1)
    assert len(list(job.kill().glob("*.distcp"))) == 2
    job.finish(FROM_A_SNAPSHOT)


def test_one_rank_with_other_shards_makes_all_fall_back(case):
    job = Job(case, 2)
    folder = job.kill()
    other = shutil.copy(folder / "rank-0.pt", folder / "rank-1.pt")
    file = folder.with_name("rank-1.json")
    listing = json.loads(file.read_text())
    listing["checksums"][f"{folder.name}/rank-1.pt"] = zlib.crc32(other.read_bytes())
    file.write_text(json.dumps(listing))
    text = job.finish(rf"resumed from step 10 \({MATCHES}")
    assert re.search("falls back to the script's own checkpoint: .* but rank 1 stored", text), text
