"""Without a failure, a sequence of commands does under Tesón what it does under the real torchrun.

TESON_TEST_FOLDER names another file system to run on, such as an NFS mount.
"""

import hashlib
import json
import os
import random
import re
import shutil
import subprocess
import tempfile
from pathlib import Path

import pytest
from harness import HANG_SECONDS, TESON
from interpreter import PYTHON
from sweeps import SEED, amount
from torchrunning import SCRIPTS, environment

pytestmark = pytest.mark.forks("transformers")

LAUNCHERS = {
    "torchrun": [PYTHON, SCRIPTS / "real_torchrun.py"],
    "teson": [TESON.absolute(), "torchrun", "--set=cluster.heartbeat_ms=1000"],
}
HABITS = """clears_runs clears_output asks caches copies_settings progress_bar links_newest logs
uploads""".split()
EDITS = """rate steps code data late_data new_shard seed out out_variable delete_output
delete_checkpoints rollback sweep""".split()
RECIPE = "def loss(y, x):\n    return (y - x).square().mean()\n"


class User:
    """Works in a folder of their own, with one launcher."""

    def __init__(self, folder, launcher, settings):
        self.folder = folder / launcher
        self.launcher = LAUNCHERS[launcher]
        self.settings = dict(settings)
        self.variables = {}
        (self.folder / "data").mkdir(parents=True)
        (self.folder / "data/5").write_text(" ".join(map(str, range(100, 164))))
        (self.folder / "recipe.py").write_text(RECIPE)

    def replace(self, name, old, new):
        (self.folder / name).write_text((self.folder / name).read_text().replace(old, new))

    def edit(self, kind):
        out = self.folder / self.variables.get("OUT", self.settings["out"])
        checkpoints = f"rm -rf {out}/checkpoint-* {out}/*.pt {out}/*/*.pt"
        {
            "nothing": lambda: None,
            "rate": lambda: self.settings.update(rate=0.02),
            "steps": lambda: self.settings.update(steps=self.settings["steps"] + 4),
            "code": lambda: self.replace("recipe.py", "square", "abs"),
            "data": lambda: self.replace("data/5", "10", "20"),
            "late_data": lambda: self.replace("data/5", "116", "916"),
            "new_shard": lambda: (self.folder / "data/1").write_text("7 8 9 10"),
            "seed": lambda: self.variables.update(SEED=1),
            "out": lambda: self.settings.update(out="other"),
            "out_variable": lambda: self.variables.update(OUT="outputs/second"),
            "delete_output": lambda: shutil.rmtree(out),
            "delete_checkpoints": lambda: subprocess.run(checkpoints, shell=True, check=True),
            "rollback": lambda: self.settings.update(rolls_back=True),
            # Its trials would race for the files that they share.
            "sweep": lambda: self.settings.update(habits=["logs"]),
        }[kind]()
        (self.folder / "settings.json").write_text(json.dumps(self.settings))

    def start(self, **variables):
        return subprocess.Popen(
            [*self.launcher, "--standalone", "--nproc-per-node=2", SCRIPTS / "habits.py"],
            cwd=self.folder,
            env=environment(**self.variables | variables),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
        )

    def run_after(self, edit):
        """Returns all that the user sees."""
        self.edit(edit)
        trials = [{"SEED": n, "OUT": f"sweep/{n}"} for n in (7, 8)] if edit == "sweep" else [{}]
        seen = {"status": [], "stdout": [], "stderr": []}
        for job in [self.start(**trial) for trial in trials]:
            stdout, stderr = job.communicate(b"yes\n", timeout=HANG_SECONDS)
            print(f"after '{edit}', {self.folder.name} says:\n{stderr.decode()}")
            assert not re.search(b"restarting|not checked in full|may have lost", stderr)
            seen["status"].append(job.returncode)
            seen["stdout"] += re.sub(rb"\[Gloo\].*\n", b"", stdout).split(b"\n")
            seen["stderr"] += re.findall(b"script: .*", stderr)
        for path in self.folder.rglob("*"):
            if "teson-runs" not in path.parts:
                seen[str(path.relative_to(self.folder))] = describe(path)
        return seen


def describe(path):
    status = path.lstat()
    if path.is_symlink() or path.is_dir():
        return status.st_mode, path.is_symlink() and os.readlink(path)
    return status.st_mode, status.st_nlink, hashlib.sha256(path.read_bytes()).hexdigest()


def compare(case, seed, edits=None, **chosen):
    draw = random.Random(seed)
    settings = {
        "uses_trainer": draw.random() < 0.35,
        "writer": draw.choice(["torch", "renamed", "safetensors", "pickle"]),
        "layout": draw.choice(["last", "numbered", "folders", "per_rank", "deletes_first"]),
        "resumes": draw.random() < 0.4,
        "habits": [each for each in HABITS if draw.random() < 0.25],
        "width": draw.choice([8, 8, 520]),  # Files of over 1 MiB are kept in another way.
        "steps": draw.choice([8, 10]),
        "out": draw.choice(["out", "runs/first"]),
        "rate": 0.01,
        "rolls_back": False,
    } | chosen
    edits = edits or draw.sample(EDITS, draw.choice([1, 1, 2])) + draw.choice([[], [], ["nothing"]])
    print(settings, edits)
    folder = Path(tempfile.mkdtemp(dir=os.environ.get("TESON_TEST_FOLDER", case.folder)))
    users = [User(folder, launcher, settings) for launcher in LAUNCHERS]
    for edit in ["nothing", *edits]:
        theirs, ours = (user.run_after(edit) for user in users)
        assert set(theirs["status"]) == {0} and theirs["stderr"]
        assert ours == theirs


@pytest.mark.slow
@pytest.mark.parametrize("uses_trainer", [False, True], ids=["loop", "trainer"])
def test_edits_between_commands(case, uses_trainer):
    edits = ["late_data", "rollback", "sweep", "delete_output"]
    habits = [each for each in HABITS if each != "clears_output"]
    compare(case, 0, edits, uses_trainer=uses_trainer, resumes=False, habits=habits)


@pytest.mark.soak
@pytest.mark.parametrize("number", range(amount(sampled=16, whole=200)))
def test_generated(case, number):
    compare(case, f"{SEED}-{number}")
