"""Only rank 0 and its node look at the other ranks' files, so the job's calls grow linearly."""

import re
import shutil

import pytest
from torchrunning import SCRIPTS, expect, free_port, start

pytestmark = pytest.mark.soak


@pytest.mark.parametrize("kind", ["dcp", "trainer"])
def test_four_saves_and_a_restart(case, kind):
    if not shutil.which("strace"):
        pytest.skip("strace is not installed (tools/setup --soak-tools)")
    totals = {}
    for ranks in (64, 1024):
        shutil.rmtree(case.folder / "out", ignore_errors=True)
        strace = ["strace", "-f", "--seccomp-bpf", "-e", "trace=%file", "-o"]
        options = ["--resume={#out/*}"] if kind == "dcp" else []
        options += ["--nnodes=2", "--master-addr=127.0.0.1", f"--master-port={free_port()}"]
        nodes = []
        for node in range(2):
            words = [f"--node-rank={node}", *options, SCRIPTS / "many_ranks.py", kind, ranks]
            prefix = [*strace, f"calls{node}"]
            nodes.append(start(case, *words, name=f"run{ranks}", prefix=prefix, FAULTS="kill:15"))
        expect(nodes[0], 0, "resumed from step 12")
        expect(nodes[1], 0)
        traces = [(case.folder / f"calls{node}").read_text() for node in range(2)]
        assert "MARK rank 1" in traces[1] and "/other_" not in traces[1]
        first, second = (len(re.findall(r'(?m)^.*["/]out/', each)) for each in traces)
        # At worst, each further rank has a node of its own, as rank 1 has.
        totals[ranks] = first + (ranks - 1) * second
        print(f"{kind}, {ranks} ranks: {first} and {second} calls, in all {totals[ranks]}")
    # Which rank makes a folder first is a matter of chance.
    assert totals[1024] < 1.25 * 16 * totals[64]
