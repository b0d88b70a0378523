"""Generated scripts leave plain Python's results and files, through kills, stops and checks."""

import collections
import contextlib
import os
import random
import re
import shutil
import sqlite3
import subprocess

import pytest
import sweeps
from harness import HANG_SECONDS, Case
from interpreter import PYTHON
from launching import ENVIRONMENT, start
from random_scripts import STEPS, generate

pytestmark = pytest.mark.forks("torch")

# A stop counts only if it names a way to go on.
REMEDY = re.compile("--in-order|--accept-changes|TESON_LOAD_ALL|TESON_CHECK")
STOPS_SHARE_MAX = 0.05


def files_in(folder):
    """Returns the contents of the script's files. A database counts by its rows."""
    found = {}
    for path in folder.rglob("*"):
        if path.suffix in (".db-wal", ".db-shm"):
            continue
        if path.suffix == ".db":
            with contextlib.closing(sqlite3.connect(path)) as database:
                found[path.name] = list(database.iterdump())
        else:
            found[str(path.relative_to(folder))] = path.is_file() and path.read_bytes()
    return found


def sessions_of(seed):
    """Returns the arguments of each `teson launch` that the seed's script goes through."""
    choice = random.Random(f"sessions {seed}")
    step = choice.randrange(2, STEPS - 1)
    phase = choice.choice(["compute", "reduce", "vote", "apply"])
    kill = f"kill:replica={choice.randrange(2)},step={step},phase={phase}"
    ways = {
        "kill": [dict(replicas=2, inject=[kill], sets=["cluster.min_replicas=2"])],
        "rollback": [dict(inject=[f"kill:replica=0,step={step}"], sets=["checkpoint.every=3"])],
        "stop": [
            dict(replicas=choice.randint(1, 2), options=[f"--steps={step}"]),
            dict(replicas=choice.randint(1, 2)),
        ],
        "check": [dict(options=["--check"])],
    }
    (way,) = choice.choices(list(ways), [4, 2, 3, 1])
    return way, ways[way]


def verdict_of(case, seed):
    """Returns a verdict, and what a reader needs to know about it."""
    text, parts = generate(seed)
    way, sessions = sessions_of(seed)
    script = case.folder / f"{seed}.py"
    script.write_text(text)
    plain, launched = case.folder / f"plain-{seed}", case.folder / f"launched-{seed}"
    plain.mkdir()
    for name in ("earlier.txt", "earlier.log"):
        (plain / name).write_text("from an earlier run\n")
    shutil.copytree(plain, launched)
    variables = os.environ | ENVIRONMENT | {"PLAIN": "1"}
    subprocess.run([PYTHON, script], cwd=plain, env=variables, timeout=HANG_SECONDS, check=True)
    if way == "check":  # It must leave the files of a finished run alone.
        shutil.copytree(plain, launched, dirs_exist_ok=True)
    before = files_in(launched)

    about = f"{parts} {sessions}"
    for session in sessions:
        in_folder = ["env", f"--chdir={launched}"]
        run = start(case, f"run-{seed}", [script], prefix=in_folder, **session).wait(20)
        if run.status:
            break
    found, expected = files_in(launched), files_in(plain)
    different = sorted(name for name in found | expected if found.get(name) != expected.get(name))
    if not run.status:
        return ("wrong", f"{different} differ: {about}") if different else ("equal", about)
    ending = " ".join(run.text().splitlines()[-3:])
    is_whole = not different if way == "check" else nothing_is_lost(before, found, expected)
    return "stopped" if is_whole and REMEDY.search(ending) else "wrong", f"{about} {ending}"


def nothing_is_lost(before, found, expected):
    """The earlier files are there, and each log is the beginning of plain Python's."""
    logs = found.keys() & {"earlier.log", "log.txt", "table.csv"}
    has_earlier = all(found.get(name, b"").startswith(data) for name, data in before.items())
    return has_earlier and all(expected[name].startswith(found[name]) for name in logs)


def run_seeds(case, seeds):
    counts = collections.Counter()
    for seed in seeds:
        own = Case(case.folder)
        verdict, about = verdict_of(own, seed)
        own.end()
        counts[verdict] += 1
        print(f"seed {seed} {verdict}: {about}", flush=True)
    print(dict(counts))
    assert not counts["wrong"]
    return counts


@pytest.mark.slow
def test_a_few_generated_scripts(case):
    assert not run_seeds(case, [0, 1, 2, 3])["stopped"]


@pytest.mark.soak
@pytest.mark.parametrize("first", sweeps.sample(range(0, 500, 100), 1))
def test_a_hundred_generated_scripts(case, first):
    assert run_seeds(case, range(first, first + 100))["stopped"] <= 100 * STOPS_SHARE_MAX
