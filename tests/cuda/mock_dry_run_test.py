"""The estimate of `teson launch --dry-run` beside the highest peak of workers on mock H100s."""

import re

import launching
import pytest
from on_mock_gpus import SCRIPTS, launch

pytestmark = pytest.mark.soak

LAYOUTS = {
    1: ["float32", 2048],
    2: ["bfloat16", 4096],
    4: ["float32", 4096, "fsdp", "checkpointing"],
}


@pytest.mark.parametrize("shards", LAYOUTS)
@pytest.mark.parametrize("model", ["gemma", "mistral", "phi", "stablelm", "starcoder"])
def test_the_estimate_is_within_a_tenth_of_the_peak(case, model, shards):
    command = [SCRIPTS / "large_trainer.py", model, *LAYOUTS[shards]]
    options = [f"--shards={shards}", f"--torchrun-ranks={shards}"]
    text = launching.launch(case, "dry", command, options=[*options, "--dry-run"]).text()
    estimate = float(re.search(r"peak at about (\S+) GB", text)[1])

    sets = ["checkpoint.interval=off", "cluster.audit_cost=0"]
    run = launch(case, "run", command, sets, {"hollow": 1}, options=options)
    logs = "".join(each.read_text() for each in run.folder.glob("logs/*.log"))
    peaks = [float(each) for each in re.findall(r"PEAK 2 (\S+)", logs)]
    print(f"{model} on {shards}: {estimate} GB, against {peaks}")
    assert estimate == pytest.approx(max(peaks), rel=0.1) and len(peaks) == shards
