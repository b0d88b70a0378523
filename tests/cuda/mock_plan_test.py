"""The plan beside real workers on mock H100s, for Llama 3 8B with eight of its layers (2.8B)."""

import re
import signal

import launching
import pytest
from harness import TINY, wait_until
from on_device import mesh, plan
from on_mock_gpus import environment

pytestmark = pytest.mark.soak

JOB = [
    "model.preset=llama3-8b",
    "model.layers=8",
    "model.vocabulary=128256",
    "batch.sequences=1",
    "batch.microbatches=1",
    "batch.sequence_length=4096",
    "train.device=cuda",
    "train.compute=bf16",
    "train.fused_kernels=false",  # The mock runs no cubin.
    "train.evaluate_batches=0",
    "train.steps=1000",
    "checkpoint.every=1000",
    *launching.PATIENT,
    *mesh(2, 2),
    "cluster.min_replicas=1",
]


# With 36 GB, there is room for one gradient sum.
@pytest.mark.parametrize(("accumulation", "budget"), [(1, 80e9), (8, 36e9)])
def test_the_peak_is_the_planned_one_through_a_kill(case, accumulation, budget):
    sets = [*JOB, f"batch.lanes={4 * accumulation}", f"train.memory_budget={budget}"]
    (corpus := case.folder / "numbers.txt").write_text(" ".join(map(str, range(100_000))))
    sets += [f"data.corpus={corpus}"]
    planned = plan(TINY, sets)
    assert (planned["offload_s"] > 0) == (accumulation > 1), planned
    kill = ["kill:replica=1,step=2,phase=reduce"]
    verbose = ["sh", "-c", 'exec "$0" --verbose "$@"']
    run = case.start(sets=sets, env=environment(hollow=1), inject=kill, prefix=verbose)
    wait_until(lambda: run.step() >= 3 or run.process.poll(), 600, run.text)
    assert run.step() >= 3, run.text()
    run.signal_all(signal.SIGKILL)  # A checkpoint would fill the disk.
    logs = "".join(path.read_text() for path in run.folder.glob("logs/*"))
    peak = max(map(int, re.findall(r"peak memory: (\d+)", logs)))
    print(f"peak {peak}, planned {planned['recovery_peak_bytes']}", run.text())
    assert peak == pytest.approx(planned["recovery_peak_bytes"], rel=0.03)
