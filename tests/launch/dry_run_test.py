"""`teson launch --dry-run` estimates a worker's memory without a GPU."""

import os
import re
import subprocess

import pytest
from harness import TESON
from interpreter import PYTHON

pytestmark = pytest.mark.slow

# The model has 64 GB of weights, and a microbatch keeps 64 activations of 1.05 GB.
LOOP = """import shutil, torch, teson
shutil.rmtree("out")
job = teson.join()
layers = [torch.nn.Linear(16_000, 16_000, bias=False, device="cuda") for _ in range(64)]
model = torch.nn.Sequential(*layers).cuda()
optimizer = torch.optim.AdamW(model.parameters(), fused=True)
job.keep(model=model, optimizer=optimizer)
def train(rows):
    loss = model(torch.empty(rows, 16_000)).sum()
    print(loss.item(), {})
    loss.backward()
for step in job.steps(range(9)):
    job.accumulate(train, [16_384] * 16)
"""


def dry_run(case, script):
    (case.folder / "a.py").write_text(script)
    (case.folder / "out").mkdir()
    (case.folder / "out/model.pt").touch()
    words = [TESON.absolute(), "launch", "--shards=8", "--dry-run", "a.py"]
    env = os.environ | {"TESON_PYTHON": str(PYTHON)}
    text = subprocess.check_output(words, cwd=case.folder, env=env, text=True)
    assert sorted(each.name for each in case.folder.rglob("*")) == ["a.py", "model.pt", "out"]
    return text


def test_the_peak_has_a_shard_of_the_state_and_all_activations(case):
    text = dry_run(case, LOOP.format(""))
    found = {name: float(size) for name, size in re.findall(r"(\w+s|optimizer) ([\d.]+)", text)}
    share = 4 * 64 * 16_000**2 / 8 / 1e9
    expected = {"weights": share, "gradients": share, "optimizer": 2 * share, "activations": 70}
    assert {name: found[name] for name in expected} == pytest.approx(expected, rel=0.03), text
    assert "input is 16384 x 16000" in text, text


def test_a_script_that_needs_values_is_told_its_line(case):
    text = dry_run(case, LOOP.format("loss.numpy(force=True)"))
    assert (
        "cannot run on fake tensors" in text and "a.py:10, in train" in text and "GB" not in text
    ), text
