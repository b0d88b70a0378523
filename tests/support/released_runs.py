"""Commands on the runs that releases have stored, and comparisons with their results."""

import json
import os
import subprocess

from harness import LENIENT, SOURCE, TESON
from interpreter import PACKAGE, PYTHON

RELEASES = SOURCE / "tests/releases"


def run(case, *command, status=0):
    paths = {"PATH": f"{PYTHON.parent}:{os.environ['PATH']}", "PYTHONPATH": str(PACKAGE)}
    done = subprocess.run(
        command, cwd=case.folder, env=os.environ | paths, capture_output=True, text=True
    )
    assert done.returncode == status, f"{command}\n{done.stderr}"
    return done


def teson(case, *words, status=0):
    sets = [f"--set={setting}" for setting in LENIENT] if words[0] == "train" else []
    return run(case, TESON.absolute(), *words, *sets, status=status)


def assert_same_steps(ours, theirs, last_step=None):
    """Losses may differ in their last bits, since another CPU has computed the stored ones. After
    `last_step`, other rules of training apply, and losses only stay near."""

    def column(file, name):
        paths = (folder / file for folder in (ours, theirs))
        return [[json.loads(x)[name] for x in path.read_text().splitlines()] for path in paths]

    found, expected = column("ledger.jsonl", "lanes")
    assert found == expected, (found, expected)
    found, expected = column("metrics.jsonl", "loss")
    assert len(found) == len(expected), (found, expected)
    differences = [abs(a - b) for a, b in zip(found, expected)]
    assert max(differences[:last_step]) < 1e-4 and max(differences) < 2e-2, (found, expected)
