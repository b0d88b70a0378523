"""The wheel of the build under test. TESON_TEST_WHEEL names one that is made already."""

from __future__ import annotations

import hashlib
import os
import shutil
from pathlib import Path

from baselines import locked
from harness import Skip
from interpreter import BUILD
from user import SOURCE, run


def fingerprint(files: list[Path]) -> str:
    """It changes whenever one of the files does."""
    times = sorted((str(file), file.stat().st_mtime_ns) for file in files if file.exists())
    return hashlib.sha256(repr(times).encode()).hexdigest()[:16]


def wheel_inputs() -> list[Path]:
    sources = ["python/teson", "pyproject.toml", "tools/make_wheel.py", "tools/package_metadata.py"]
    names = run("git", "ls-files", "-co", "--exclude-standard", *sources, cwd=SOURCE).splitlines()
    programs = [BUILD / "bin/teson", BUILD / "bin/teson-worker", *BUILD.glob("python/teson/*.so")]
    return [*programs, *(SOURCE / name for name in names)]


def built_wheel() -> Path:
    """Making it takes a CPU-minute, so the tests share it."""
    if given := os.environ.get("TESON_TEST_WHEEL"):
        return Path(given).resolve()
    if not (SOURCE / "build/venv/bin/auditwheel").exists():
        raise Skip("making the wheel needs auditwheel (tools/setup --package-tools)")
    wheels = BUILD / "test_wheel"
    folder = wheels / fingerprint(wheel_inputs())
    with locked(wheels):
        if not folder.exists():
            shutil.rmtree(wheels, ignore_errors=True)
            python = SOURCE / "build/venv/bin/python"
            run(python, SOURCE / "tools/make_wheel.py", BUILD, wheels / "new")
            (wheels / "new").rename(folder)
    (wheel,) = folder.glob("*.whl")
    return wheel
