"""The Python that runs the tests' jobs, and what is installed in it."""

import os
import subprocess

import harness
import python_test
from harness import SOURCE

PACKAGE = python_test.PACKAGE
BUILD = PACKAGE.parent
PYTHON = python_test.PYTHON
MODEL_FILES = SOURCE / "tests/support/models"
needs = python_test.needs
needs_python = python_test.needs_python


def needs_transformers():
    needs_python()
    needs("transformers", "peft")


def python(case, *arguments, **options):
    return subprocess.run(
        [PYTHON, *arguments],
        cwd=case.folder,
        env={**os.environ, "PYTHONPATH": str(PACKAGE), "PYTHONDONTWRITEBYTECODE": "1"},
        capture_output=True,
        text=True,
        timeout=harness.HANG_SECONDS,
        **options,
    )
