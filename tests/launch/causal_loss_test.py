"""The loss that scripts get on GPUs. The mock GPUs run the same checks."""

import on_device
import pytest
from harness import SOURCE
from interpreter import needs_transformers, python
from launching import SCRIPTS


@pytest.mark.soak
def test_the_chunked_loss_has_the_bits_of_transformers(case):
    needs_transformers()
    done = python(case, SCRIPTS / "causal_loss_checks.py", "cpu")
    assert done.returncode == 0, done.stderr


def test_the_fused_loss_agrees_with_float64_on_the_test_device(case, monkeypatch):
    for name, value in on_device.environment().items():
        monkeypatch.setenv(name, value)
    done = python(case, SOURCE / "tests/gpu/scripts/cross_entropy.py", "privateuseone:0")
    assert "AGREES" in done.stdout, done.stderr
