"""The Python for jobs with torchft, which has no build for that of the other tests.

`tools/setup --torchft` makes it, with torchft's release and torchtitan 0.5.
"""

from pathlib import Path

from harness import SOURCE, Skip

FOLDER = SOURCE / "build/torchft-venv"


def python() -> Path:
    if not (FOLDER / "complete").exists():
        raise Skip("no Python with torchft; `tools/setup --torchft` makes one, or says why not")
    return FOLDER / "bin/python"


def variables(overlay: str = "") -> dict[str, str]:
    """Those of a job in that Python. An overlay is "nightly" or "torchtitan_0_2"."""
    return {
        "TESON_PYTHON": str(python()),
        "PYTHONPATH": str(FOLDER / overlay) if overlay else "",
        "PYTHONDONTWRITEBYTECODE": "",  # pip has compiled nothing.
        "HF_HOME": "hf",
    }
