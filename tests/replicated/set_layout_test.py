"""The one module that writes into CPython's objects is right on each release that it accepts."""

import os
import pathlib
import subprocess
import sys

import pytest
from harness import HANG_SECONDS, SOURCE
from sweeps import SEED

MODULE = SOURCE / "python/teson/launch/graph/set_layout.py"
SCRIPT = SOURCE / "tests/replicated/scripts/set_histories.py"


def check(python):
    """In development mode, Python checks its allocator's blocks."""
    subprocess.run(
        [python, "-X", "dev", SCRIPT, MODULE, str(SEED)], check=True, timeout=HANG_SECONDS
    )


def test_restored_sets_go_on_as_plain_ones():
    check(sys.executable)


@pytest.mark.soak
@pytest.mark.parametrize("minor", range(11, 16))
def test_the_same_under_the_pythons_of_pyenv(minor):
    root = pathlib.Path(os.environ.get("PYENV_ROOT", "~/.pyenv")).expanduser()
    pythons = sorted(root.glob(f"versions/3.{minor}.*[0-9]/bin/python"))
    if not pythons:
        pytest.skip(f"pyenv has no Python 3.{minor}")
    check(pythons[-1])
