"""Provides the dynamic fields of pyproject.toml; scikit-build-core calls these hooks."""

from __future__ import annotations

import importlib.metadata
import os
import re
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent


def torch_requirement() -> str:
    """Pins the torch that the worker is compiled against, since libtorch has no stable ABI."""
    if os.environ.get("TESON_TORCH_DIR"):
        return "torch>=2.6"  # The worker has its own libtorch; only Python models use this one.
    try:
        return "torch==" + importlib.metadata.version("torch").partition("+")[0]
    except importlib.metadata.PackageNotFoundError:
        return "torch>=2.6"  # CMake reports it, after any missing system libraries.


def dynamic_metadata(_settings: object, _project: object) -> dict[str, object]:
    cmake = (ROOT / "CMakeLists.txt").read_text(encoding="utf-8")
    (version,) = re.findall(r"project\(teson VERSION ([\d.]+)", cmake)
    others = (ROOT / "python/teson/prepare/requirements.txt").read_text().splitlines()
    hf = (ROOT / "python/teson/hf/requirements.txt").read_text().splitlines()
    return {
        "version": version,
        "dependencies": [torch_requirement(), *others],
        "optional-dependencies": {"hf": hf},
    }


def dynamic_wheel(_settings: object) -> dict[str, bool]:
    return {"dependencies": True}
