"""Provides the dynamic fields of pyproject.toml; scikit-build-core calls these hooks.

As a script, it prints the folder of the torch to build against.
"""

from __future__ import annotations

import functools
import os
import re
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parent.parent
# cmake/Torch.cmake refuses older ones too.
TORCH_OLDEST = "2.11.0"
# Where there is no torch, the build takes this one, as tools/setup does.
TORCH_DEFAULT = "2.16.0"
# It avoids importing torch, which takes seconds.
SEARCH = """
import importlib.metadata, importlib.util
folder = importlib.util.find_spec("torch").submodule_search_locations[0]
print(importlib.metadata.version("torch").partition("+")[0], folder)
"""


class Torch(NamedTuple):
    version: str
    folder: str


@functools.cache
def installed_torch() -> Torch | None:
    """The torch of the build's environment, or else of the one that is being installed into."""
    # pip hides that environment through Python's variables, which -E ignores. uv builds with
    # another interpreter, and leaves only the activated environment as a hint.
    pythons = [[sys.executable], [sys.executable, "-E"]]
    settings = Path(sys.prefix) / "pyvenv.cfg"
    activated = os.environ.get("VIRTUAL_ENV") or os.environ.get("CONDA_PREFIX")
    if activated and settings.exists() and b"\nuv = " in settings.read_bytes():
        pythons.append([f"{activated}/bin/python", "-E"])
    for python in (python for python in pythons if Path(python[0]).exists()):
        found = subprocess.run([*python, "-c", SEARCH], capture_output=True, text=True, check=False)
        if found.returncode == 0:
            return Torch(*found.stdout.splitlines()[-1].split(" ", 1))
    return None


def links_installed_torch() -> bool:
    return not os.environ.get("TESON_TORCH_DIR") and os.environ.get("TESON_WITH_TORCH") != "OFF"


def release(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)[:2]]


def get_requires_for_dynamic_metadata(_settings: object) -> list[str]:
    return [f"torch=={TORCH_DEFAULT}"] if links_installed_torch() and not installed_torch() else []


def torch_requirement() -> str:
    """Pins the torch that the worker is compiled against, since libtorch has no stable ABI."""
    torch = installed_torch() if links_installed_torch() else None
    if torch is None:
        return "torch>=2.3"  # Only Python code uses this one, or CMake reports that it is missing.
    if release(torch.version) < release(TORCH_OLDEST):
        sys.exit(
            f"Tesón builds against torch {TORCH_OLDEST} or newer, but found {torch.version} in "
            f"'{torch.folder}'. Upgrade it, or install with TESON_WITH_TORCH=OFF, which is enough "
            "for `teson torchrun` and `teson launch`."
        )
    return f"torch=={torch.version}"


def dynamic_metadata(_settings: object, _project: object) -> dict[str, object]:
    cmake = (ROOT / "CMakeLists.txt").read_text(encoding="utf-8")
    (version,) = re.findall(r"project\(teson VERSION ([\d.]+)", cmake)
    (suffix,) = re.findall(r'set\(teson_version_suffix "(.*)"', cmake)
    # Without their bounds, they upgrade nothing in a user's pinned environment. A feature that
    # needs a newer release says so when it is used.
    wanted = (ROOT / "python/teson/training/prepare/requirements.txt").read_text().splitlines()
    others = [line.partition(">=")[0] for line in wanted]
    hf = (ROOT / "python/teson/training/hf/requirements.txt").read_text().splitlines()
    return {
        "version": version + suffix,
        "dependencies": [torch_requirement(), *others],
        "optional-dependencies": {"hf": hf},
    }


def dynamic_wheel(_settings: object) -> dict[str, bool]:
    return {"dependencies": True}


if __name__ == "__main__" and (chosen := installed_torch()):
    print(chosen.folder)
