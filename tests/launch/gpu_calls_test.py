"""What a script's worker does on a GPU without libtorch's ABI, on the test device."""

import shutil

import on_device
import pytest
from launching import LOOP, WAITING, launch, sha_of

pytestmark = [pytest.mark.slow, pytest.mark.forks("torch")]


def test_an_old_nccl_and_unusable_kernels_are_named_and_keep_the_bits(case):
    script = case.folder / "train.py"
    shutil.copy(LOOP, script)
    with script.open("a") as file:
        file.write("assert 'rank_torch' not in open('/proc/self/maps').read()\n")

    def train(name, **controls):
        sets, env = ["train.device=cuda", *WAITING], on_device.environment(**controls)
        return launch(
            case, name, [script, case.folder / f"{name}.out"], replicas=2, sets=sets, env=env
        )

    def logs(run):
        return "".join(path.read_text() for path in run.folder.glob("logs/*"))

    usual = train("usual")
    assert "NCCL" not in usual.text() and "cannot be used" not in logs(usual), usual.text()
    old = train("old", nccl_version=22105, miscompile="same_bits<int>|same_bits<unsigned>")
    assert old.text().count("NCCL 2.21.5 is too old") == 1, old.text()
    assert "through host memory" in old.text(), old.text()
    assert "cannot be used: digest differs from the host" in logs(old), logs(old)
    assert sha_of(old) == sha_of(usual)
    # The kernel and torch's operators give one digest.
    found, expected = (
        [line["gradient_digest"] for line in run.lines("metrics.jsonl")] for run in (old, usual)
    )
    assert found == expected and len(set(found)) > 1
