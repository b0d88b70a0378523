"""The loss that scripts get on GPUs. The mock GPUs run the same checks."""

import pytest
from interpreter import needs_transformers, python
from launching import SCRIPTS


@pytest.mark.soak
def test_the_chunked_loss_has_the_bits_of_transformers(case):
    needs_transformers()
    done = python(case, SCRIPTS / "causal_loss_checks.py", "cpu")
    assert done.returncode == 0, done.stderr
