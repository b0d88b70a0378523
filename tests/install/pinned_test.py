"""With pip and uv, the wheel changes nothing in an old, pinned environment, and runs there."""

import importlib.metadata
import os
import shutil
import sys
from pathlib import Path

import pytest
from harness import HANG_SECONDS
from interpreter import needs
from user import SOURCE, SYSTEM_PATH, loss_at, run
from wheels import built_wheel

pytestmark = pytest.mark.soak

# All but transformers are also dependencies of Tesón, and older than those that it is tested with.
PINS = [
    "transformers==4.44.2",
    "cloudpickle==2.2.1",
    "huggingface_hub==0.24.6",
    "jinja2==3.1.2",
    "tokenizers==0.19.1",
]
UV = "uv==0.14.0"


def link_package(name: str, site: Path) -> None:
    """Puts a package of this environment into another, which saves downloading torch."""
    package = importlib.metadata.distribution(name)
    for top in {file.parts[0] for file in package.files} - {"..", "__pycache__"}:
        if top.endswith(".dist-info"):
            shutil.copytree(package.locate_file(top), site / top)
        else:
            (site / top).symlink_to(package.locate_file(top))


@pytest.mark.parametrize("installer", ["pip", "uv"])
def test_the_wheel_changes_no_installed_package(case, installer):
    needs("torch")
    if sys.version_info >= (3, 13):
        pytest.skip("tokenizers 0.19, which transformers 4.44 needs, has no wheel for this Python")
    wheel, environment = built_wheel(), case.folder / "venv"
    run(sys.executable, "-m", "venv", "--without-pip", environment)
    (site,) = environment.glob("lib/*/site-packages")
    for name in ("torch", "sympy", "mpmath", "networkx"):
        link_package(name, site)
    python = environment / "bin/python"
    pip = [sys.executable, "-m", "pip", "--disable-pip-version-check", f"--python={python}"]
    run(*pip, "install", "--no-compile", "torch", *PINS)

    before = set(run(*pip, "list", "--format=freeze").split())
    if installer == "pip":
        run(*pip, "install", "--no-compile", wheel)
    else:
        run(sys.executable, "-m", "pip", "install", f"--target={case.folder}/uv", UV)
        run(case.folder / "uv/bin/uv", "pip", "install", "--no-cache", f"--python={python}", wheel)
    after = set(run(*pip, "list", "--format=freeze").split())
    assert "transformers==4.44.2" in before and before <= after, before - after
    added = {line.partition("==")[0] for line in after - before}
    of_dateutil = {"six", "tzdata"}  # Which of these it needs depends on its release.
    assert added - of_dateutil == {"obstore", "pyarrow", "python-dateutil", "teson"}
    run(*pip, "check")

    # Tesón's hooks meet a Trainer that is older than those they know.
    ddp = (SOURCE / "examples/torchrun/ddp.py").read_text()
    (case.folder / "ddp.py").write_text(f"from transformers import Trainer\n{ddp}")
    options = {"cwd": case.folder, "timeout": HANG_SECONDS}
    options["env"] = {"HOME": os.fspath(case.folder), "PATH": SYSTEM_PATH}
    words = ["--nproc-per-node=2", "ddp.py"]
    torchrun = [python, "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
    plain = run(*torchrun, *words, "--checkpoint=plain.pt", **options)
    said = run(environment / "bin/teson", "torchrun", *words, "--kill-at=25", **options)
    assert "resumed from step 20 (weights and optimizer state match" in said, said
    assert loss_at(60, said) == loss_at(60, plain), (said, plain)
