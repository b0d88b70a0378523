"""The wheel of `make wheel` installs and trains in new environments.

One of them has another release of torch: that of the interpreter in TESON_TEST_OTHER_PYTHON, or
else the newest.
"""

import os
import re
import shutil
import sys
import tempfile
from pathlib import Path

import pytest
from interpreter import BUILD
from user import SOURCE, TORCH_VERSION, User, has_every_source_file, run
from wheels import built_wheel

pytestmark = pytest.mark.soak

# Like ssh, it passes no environment on. The command runs on this machine.
FAKE_SSH = '#!/bin/sh\nshift\nexec env -i PATH=/usr/bin:/bin sh -c "$*"\n'


def site_packages(environment: Path) -> Path:
    return next(environment.glob("lib/python3*/site-packages"))


def is_self_contained(site: Path) -> None:
    worker = site / "teson/bin/teson-worker"
    loaded = run("ldd", worker, site / "teson/bin/teson", *site.glob("teson/rank*.so"))
    for name, path in re.findall(r"lib(\S+?)\.so\S* => (.*)", loaded):
        is_system = name in "c m z dl rt util pthread resolv stdc++ gcc_s".split()
        assert is_system or path.startswith(str(site)), (name, path)
    needed = re.findall(r"\[lib((?:torch|c10)\w*)\.so", run("readelf", "-d", worker))
    assert sorted(needed) == ["c10", "torch", "torch_cpu"], needed
    licences = " ".join(path.name for path in site.glob("teson-*/licenses/bundled/*"))
    for name in ("libssl", "libfmt", "libboost", "Apache-2.0"):
        assert name in licences, licences


def finds_torch_elsewhere(user: User, wheel: str, base: Path, weights: str) -> None:
    environment = user.new_environment("layered")
    site, teson = site_packages(environment), environment / "bin/teson"
    user.install(environment, "--no-deps", wheel)
    assert "but found none" in user.run(teson, "train", "job.toml", status=2)
    # This has the effect of --system-site-packages, with `base` as the system.
    (site / "base.pth").write_text(str(site_packages(base)))
    ssh = user.home / "ssh"
    ssh.write_text(FAKE_SSH)
    ssh.chmod(0o755)
    hosts = ["--hosts", "127.0.0.1", "--listen", "tcp:127.0.0.1:0"]
    summary = user.train(teson, "remote", "--steps", "30", *hosts, TESON_SSH=str(ssh))
    assert summary["weights_sha256"] == weights
    # A SLURM batch script starts the binary, not pip's launcher.
    user.run(site / "teson/bin/teson", "generate", "remote", "--prompt", "The")
    user.trains_a_python_model(site / "teson/bin/teson")


def runs_scripts_beside_another_torch(user: User, wheel: str) -> None:
    environment = user.home / "other"
    if python := os.environ.get("TESON_TEST_OTHER_PYTHON"):
        user.run(python, "-m", "venv", "--system-site-packages", environment)
    else:
        user.install(user.new_environment("other"), "--no-compile", f"torch!={TORCH_VERSION}")
    version = [
        environment / "bin/python",
        "-Wignore",
        "-c",
        "import torch; print(torch.__version__)",
    ]
    before = user.run(*version)
    user.install(environment, "--no-compile", wheel)
    assert user.run(*version) == before, "torch was replaced"
    user.scripts_survive_a_kill(environment)
    said = user.run(environment / "bin/teson", "train", "job.toml", status=2)
    assert f"pip install torch=={TORCH_VERSION}" in said, said


def the_build_folder_installs_too(home: Path, build: Path) -> None:
    """It has a package list of its own, in python/pyproject.toml.in."""
    pip = [sys.executable, "-m", "pip", "install", "--no-deps", "--no-compile"]
    run(*pip, "--target", home / "built/lib/python3/site-packages", build / "python")
    has_every_source_file(home / "built")


def test_the_wheel_installs_and_trains():
    run(SOURCE / "tools/setup", "--package-tools")
    with tempfile.TemporaryDirectory() as home:
        user = User(home)
        wheel = shutil.copy(built_wheel(), home)
        if os.confstr("CS_GNU_LIBC_VERSION") == "glibc 2.36":  # Debian 12 builds for RHEL 9.
            assert "manylinux_2_34" in wheel, wheel
        environment = user.new_environment("venv")
        teson = environment / "bin/teson"
        user.install(environment, "--no-compile", f"{wheel}[train]")
        user.init(teson)

        has_every_source_file(environment)
        is_self_contained(site_packages(environment))
        finds_torch_elsewhere(user, wheel, environment, user.survives_a_kill(teson))
        user.scripts_survive_a_kill(environment)
        runs_scripts_beside_another_torch(user, wheel)
        the_build_folder_installs_too(user.home, BUILD)
