"""`pip install git+file://…` compiles the last commit in isolation, and the result trains.

A sampled soak compiles without optimization, which is faster. The package is installed beside the
newest torch, or the release in TESON_TORCH_VERSION.
"""

import os
import tempfile

import pytest
from sweeps import IS_WHOLE
from user import SOURCE, User, has_every_source_file, run

pytestmark = pytest.mark.soak


def test_pip_installs_from_git(monkeypatch):
    if not IS_WHOLE:
        monkeypatch.setenv("SKBUILD_CMAKE_BUILD_TYPE", "None")
    with tempfile.TemporaryDirectory() as home:
        user = User(home)
        # Git refuses another user's repository.
        run("git", "-C", SOURCE, "bundle", "create", user.home / "bundle", "HEAD")
        user.run("git", "clone", "bundle", "clone")
        environment = user.new_environment("venv")
        wanted = os.environ.get("TESON_TORCH_VERSION")
        user.install(environment, "--no-compile", f"torch=={wanted}" if wanted else "torch")
        torch = list(environment.glob("lib/*/site-packages/torch-*.dist-info"))
        user.install(environment, "--no-compile", f"git+file://{home}/clone")
        assert torch[0].exists(), "torch was replaced"
        has_every_source_file(environment)
        user.run("rm", "-rf", "clone")

        (worker,) = environment.glob("lib/*/site-packages/teson/bin/teson-worker")
        dynamic = run("readelf", "-d", worker)
        assert "[$ORIGIN/../../torch/lib]" in dynamic, dynamic
        teson = environment / "bin/teson"
        user.init(teson)
        user.survives_a_kill(teson)
        user.trains_a_python_model(teson)
        user.scripts_survive_a_kill(environment)
