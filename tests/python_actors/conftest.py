import os
import resource
import tempfile
from unittest import mock

import pytest


@pytest.fixture(scope="session")
def actor_folder():
    with tempfile.TemporaryDirectory() as folder:
        yield folder


@pytest.fixture
def main_program(actor_folder):
    """Makes this process the main program of the actors that a test spawns."""
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    with mock.patch.dict(os.environ, TESON_ACTOR_DIR=actor_folder):
        yield
