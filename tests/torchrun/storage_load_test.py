"""Only one rank looks at the other ranks' files, so the job's calls grow linearly with its size."""

import collections
import re
import shutil

import pytest
from torchrunning import SCRIPTS, TWO, expect, start

pytestmark = pytest.mark.soak


@pytest.mark.parametrize("kind", ["dcp", "trainer"])
def test_four_saves_and_a_restart(case, kind):
    if not shutil.which("strace"):
        pytest.skip("strace is not installed (tools/setup --soak-tools)")
    totals = {}
    for ranks in (64, 1024):
        shutil.rmtree(case.folder / "out", ignore_errors=True)
        strace = ["strace", "-f", "--seccomp-bpf", "-e", "trace=%file", "-o", "calls"]
        options = ["--resume={#out/*}"] if kind == "dcp" else []
        words = [*TWO, *options, SCRIPTS / "many_ranks.py", kind, ranks]
        run = start(case, *words, name=f"run{ranks}", prefix=strace, FAULTS="kill:15")
        expect(run, 0, "resumed from step 12")
        text = (case.folder / "calls").read_text()
        names = dict(re.findall(r"(?m)^(\d+) .*MARK (rank \d)", text))
        pids = re.findall(r'(?m)^(\d+) .*["/]out/', text)
        calls = collections.Counter(names.get(pid, "node") for pid in pids)
        # All further ranks do what rank 1 does, and each eight of them have a node.
        totals[ranks] = calls["rank 0"] + (ranks - 1) * calls["rank 1"] + ranks // 8 * calls["node"]
        print(f"{kind}, {ranks} ranks: {dict(calls)}, in all {totals[ranks]}")
        assert "rank 1" not in map(names.get, re.findall(r"(?m)^(\d+) .*/other_", text))
    # Which rank makes a folder first is a matter of chance.
    assert totals[1024] < 1.25 * 16 * totals[64]
