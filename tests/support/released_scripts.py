"""The scripts whose runs 24ba1a2f has stored. tools/compare_builds.py runs them too."""

import pathlib
import re
import shutil

import launching
from harness import SOURCE

RELEASE = SOURCE / "tests/releases/24ba1a2f"
STEPS, STORED_STEPS = 6, 3
COMMANDS = {
    "loop": ["loop.py"],
    "trainer": ["trainer.py", "dense"],
    "experts": ["trainer.py", "experts"],
    "grpo": ["trainer.py", "grpo"],
}
LAYOUTS = {"single": (1, 1), "replicated": (2, 1), "sharded": (1, 2)}


def cpu_type():
    """MKL chooses its kernels by more than a run's hardware class records."""
    text = pathlib.Path("/proc/cpuinfo").read_text().partition("\n\n")[0]
    return "".join(re.findall(r"^(?:vendor_id|cpu family|model|cache size)\b.*\n", text, re.M))


def launch(case, name, script, layout, **arguments):
    """A script that ends writes logged.json in the folder of `case`."""
    # The command is part of a run's identity, so it names the script by a relative path.
    shutil.copytree(RELEASE / "jobs", case.folder, dirs_exist_ok=True)
    (case.folder / "logged.json").unlink(missing_ok=True)
    replicas, shards = LAYOUTS[layout]
    options = [f"--shards={shards}"] + [f"--expert-parallel={shards}"] * (script == "experts")
    return launching.launch(
        case, name, COMMANDS[script], replicas=replicas, options=options, **arguments
    )
