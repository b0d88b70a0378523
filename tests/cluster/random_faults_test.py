"""Runs two programs that inject faults at random, and that check their own results."""

import subprocess
import sys

import pytest
from harness import SOURCE
from sweeps import SEED, amount

pytestmark = pytest.mark.soak


@pytest.mark.waits
def test_a_mesh_comes_back_behind_a_network_that_misbehaves():
    program = SOURCE / "tests/end_to_end/network_soak.py"
    seconds = amount(sampled=120, whole=600)
    subprocess.run([sys.executable, program, str(seconds), str(SEED)], check=True)


@pytest.mark.alone
def test_16_and_32_replicas_keep_their_losses():
    code = f"import many_groups as m; m.MINUTES = {amount(sampled=1, whole=5)}; m.main()"
    subprocess.run([sys.executable, "-c", code], cwd=SOURCE / "bench", check=True)
