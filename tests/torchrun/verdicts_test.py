"""The second half of healthy_test.py: scripts that fail, fork, send signals and use the store.

Tesón's verdict is that of the real torchrun, although a rank is also killed once under Tesón.
"""

import json
import random
import re
import subprocess
import zipfile

import pytest
from baselines import baseline
from harness import HANG_SECONDS
from interpreter import PACKAGE, PYTHON
from sweeps import SEED, amount
from torchrunning import SCRIPTS, TWO, environment, start

pytestmark = pytest.mark.forks("torch")

EVERY = 4
HABITS = """ends_a_fork ends_a_pool ends_a_program has_a_failing_fork handles_sigterm
handles_a_signal counts_in_the_store uses_the_store_late""".split()
OWN_BUGS = "raises exits exits_abruptly needs_a_failing_fork has_a_failing_loader".split()
# A machine's fault looks like one of these.
ACCIDENTS = "terminates_itself kills_itself crashes aborts misses_a_key".split()
PLACES = "start loaded step step before_save after_save after_save after_save end exit".split()
KILLS_OF_SCRIPT = 2


def points_of(steps):
    """Returns the places and steps that a script passes, in their order."""
    points = [("start", 0), ("loaded", 0)]
    for step in range(1, steps + 1):
        points.append(("step", step))
        if step % EVERY == 0:
            points += [("before_save", step), ("after_save", step)]
    return [*points, ("end", 0), ("exit", 0)]


def draw_event(draw, action, last_step):
    points = points_of(last_step)
    place = draw.choice(PLACES)
    steps = [step for each, step in points if each == place]
    steps = [draw.choice(steps)]
    ranks = draw.choice([[0], [1], [0, 1]])
    return {"action": action, "place": place, "steps": steps, "ranks": ranks}


def draw_plan(seed):
    draw = random.Random(seed)
    steps = draw.choice([12, 24, 26])
    actions = draw.choices(HABITS, k=draw.randrange(1, 5))
    if draw.random() < 0.5:
        actions.append(draw.choice(OWN_BUGS * 2 + ACCIDENTS))
    return {
        "steps": steps,
        "every": EVERY,
        "layout": draw.choice(["last", "numbered", "renamed"]),
        "has_barriers": draw.random() < 0.6,
        "asks": draw.random() < 0.6,
        "workers": draw.choice([0, 0, 1]),
        "events": [draw_event(draw, action, steps) for action in actions],
    }


def draw_kill(seed, plan):
    """Returns a point that the job reaches in spite of its bug, and a rank."""
    draw = random.Random(seed)
    points = points_of(plan["steps"])
    last = plan["events"][-1]
    if last["action"] not in HABITS:
        first = points.index((last["place"], last["steps"][0]))
        points = points[:first] or [("start", 0)]
    place = draw.choice([each for each in PLACES if each in dict(points)])
    step = draw.choice([step for each, step in points if each == place])
    return f"{place}:{step}:{draw.randrange(2)}"


def outcome_in(folder, status):
    saved = [0]
    for path in filter(zipfile.is_zipfile, folder.glob("out/*")):
        saved.append(int(re.search(rb"step (\d+)\.", path.read_bytes())[1]))
    return {
        "status": status,
        "has_met_bug": (folder / "bug").exists(),
        "saved": max(saved),
        "results": [path.read_text() for path in sorted(folder.glob("result-*"))],
    }


@baseline
def under_torchrun(case, plan):
    (folder := case.folder / "plain").mkdir()
    words = [PYTHON, SCRIPTS / "real_torchrun.py", "--standalone", "--nproc-per-node=2"]
    done = subprocess.run(
        [*words, SCRIPTS / "mishaps.py", plan],
        cwd=folder,
        env=environment(PYTHONPATH=PACKAGE),
        timeout=HANG_SECONDS,
    )
    return json.dumps(outcome_in(folder, done.returncode))


def compare(case, seed, number):
    plan = draw_plan(f"{seed}-{number // KILLS_OF_SCRIPT}")
    kill = draw_kill(f"{seed}-{number}-kill", plan)
    snapshots = random.Random(f"{seed}-{number}-snapshots").choice([[], ["--snapshots=off"]])
    print(plan, kill, snapshots)
    has_bug = plan["events"][-1]["action"] not in HABITS
    theirs = json.loads(under_torchrun(case, json.dumps(plan)))
    assert (theirs["status"], theirs["has_met_bug"]) == (has_bug, has_bug)

    words = [*TWO, *snapshots, SCRIPTS / "mishaps.py", json.dumps(plan)]
    run = start(case, *words, KILL=kill, PYTHONPATH=PACKAGE).wait()
    print(run.text())
    ours = outcome_in(case.folder, run.status)
    assert (case.folder / "killed").exists() or kill.startswith("start")
    assert run.summary()["status"] == ("failed" if has_bug else "completed")
    if not has_bug:
        assert ours == theirs and run.summary()["failures_total"] == 1
        return
    assert ours["status"] == 1 and ours["has_met_bug"]
    # Without barriers, the failure of one rank races with the other's save.
    race = 0 if plan["has_barriers"] else EVERY
    assert theirs["saved"] - race <= ours["saved"] <= theirs["saved"] + race


@pytest.mark.slow
def test_sample(case):
    compare(case, 0, 0)


@pytest.mark.soak
@pytest.mark.parametrize("number", range(amount(sampled=24, whole=300)))
def test_generated(case, number):
    compare(case, SEED, number)
