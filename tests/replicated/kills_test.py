"""GRPO on a replicated actor ends with one hash, whichever of its processes are killed."""

import collections
import contextlib
import json
import os
import random
import shutil
import signal
import subprocess
import sys
import time

import pytest
from actor_programs import finish, processes, start
from baselines import baseline
from harness import HANG_SECONDS, SOURCE, TESON, Case, wait_until
from sweeps import SEED, amount

pytestmark = pytest.mark.forks("torch")

PROGRAM = SOURCE / "tests/replicated/scripts/audited_grpo.py"
VARIABLES = {"PYTHONPATH": str(SOURCE / "examples/python"), "OMP_NUM_THREADS": "1"}
# A word of each kind's command line. The host is all the processes at once.
MARKS = {
    "worker": lambda words: "teson.launch.worker" in words,
    "generator": lambda words: words[-1].startswith("generator-"),
    "controller": lambda words: words[1:2] == ["launch"],
    "main program": lambda words: str(PROGRAM) in words,
    "host": lambda words: True,
}
STEPS_PER_KILL = 2


def result_of(case):
    return json.loads((case.folder / "result").read_text())


def lines_of(case, name):
    return (case.folder / name).read_text().splitlines()


def run_to_end(case, *words):
    text = finish(case, start(case, PROGRAM, *map(str, words), env=VARIABLES))
    assert "read-only endpoint" not in text, text
    return result_of(case)


@baseline
def undisturbed(case, steps):
    own = Case(case.folder / "undisturbed")
    own.folder.mkdir()
    try:
        return run_to_end(own, "lockstep", steps, 1, 1)["hash"]
    finally:
        own.end()


class Killer:
    """Kills processes of one program, and starts the program again when it has died."""

    def __init__(self, case, words, dice):
        self.case, self.words, self.dice = case, list(map(str, words)), dice
        self.killed_generators = collections.Counter()  # by the program's number and the name
        self.programs = 0
        self.allow(0)
        self.start()

    def start(self):
        (self.case.folder / "progress").write_text("-1")
        with (self.case.folder / "starts").open("a") as starts:
            starts.write("program\n")
        self.run = start(self.case, PROGRAM, *self.words, env=VARIABLES)
        self.programs += 1

    def allow(self, step):
        (self.case.folder / "limit.new").write_text(str(step))
        (self.case.folder / "limit.new").replace(self.case.folder / "limit")

    def wait(self, condition):
        def check():
            assert self.run.process.poll() is None, self.run.text()[-4000:]
            return condition()

        wait_until(check, 60, lambda: self.run.text()[-4000:])

    def wait_for_step(self, step):
        self.wait(lambda: int(lines_of(self.case, "progress")[0]) >= step)

    def kill(self, kind):
        found = {}

        def find():
            found.update(
                (pid, words)
                for pid, words in processes(self.case).items()
                if words and MARKS[kind](words)
            )
            return found

        self.wait(find)
        victims = list(found) if kind == "host" else [self.dice.choice(sorted(found))]
        for pid in victims:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        print(f"killed: {kind} {victims}, at {lines_of(self.case, 'progress')}")
        if kind == "generator":
            self.killed_generators[self.programs, found[victims[0]][-1]] += 1
        if kind in ("main program", "host"):
            self.run.wait()
            self.wait_for_generators_to_end()
            self.start()

    def wait_for_generators_to_end(self):
        def are_gone():
            return not any(map(MARKS["generator"], filter(None, processes(self.case).values())))

        wait_until(are_gone, 20, lambda: processes(self.case))

    def restarts_of_generators(self):
        restarts = collections.Counter()
        for number, text in enumerate("\n".join(lines_of(self.case, "starts")).split("program")):
            names = collections.Counter(text.split())
            restarts.update({(number, name): count - 1 for name, count in names.items()})
        return +restarts


def survive(case, kinds, replicas, shards, steps):
    dice = random.Random(f"{SEED} {replicas} {shards}")
    killer = Killer(case, ["lockstep", steps, replicas, shards], dice)
    for number, kind in enumerate(dice.sample(kinds, len(kinds))):
        step = number * STEPS_PER_KILL
        killer.allow(step + STEPS_PER_KILL)
        # Every fourth kill comes while the program recovers from the last one.
        if number == 0 or dice.random() < 0.75:
            killer.wait_for_step(step + 1)
            time.sleep(dice.uniform(0, 0.1))
        else:
            time.sleep(dice.uniform(0, 2))
        killer.kill(kind)
    killer.allow(steps)
    finish(case, killer.run)

    result = result_of(case)
    applied = collections.Counter(result["applied"])
    assert max(applied.values()) == 1, "a call was applied twice"
    assert set(lines_of(case, "answered")) <= applied.keys(), "an answered call was lost"
    assert sum(label.startswith("update") for label in applied) == steps
    assert not killer.restarts_of_generators() - killer.killed_generators
    assert result["hash"] == undisturbed(case, steps)
    subprocess.run(
        [sys.executable, PROGRAM, "plain", str(steps)],
        cwd=case.folder,
        env=os.environ | {"PYTHONPATH": f"{VARIABLES['PYTHONPATH']}:{TESON.parents[1]}/python"},
        timeout=HANG_SECONDS,
        check=True,
    )


@pytest.mark.slow
def test_a_worker_a_generator_and_the_main_program_are_killed(case):
    survive(case, ["worker", "generator", "main program"], replicas=2, shards=1, steps=8)


@pytest.mark.soak
@pytest.mark.parametrize(("replicas", "shards"), [(1, 1), (2, 1), (1, 2), (2, 2)])
def test_random_kills_change_nothing(case, replicas, shards):
    """A whole sweep has 100 kills."""
    some = ["worker"] * 2 + ["generator", "controller", "main program", "host"]
    kinds = (some * 5)[: amount(6, 25)]
    survive(case, kinds, replicas, shards, steps=STEPS_PER_KILL * len(kinds) + 2)


@pytest.mark.soak
def test_the_journal_replays_asynchronous_generators(case):
    first = run_to_end(case, "asynchronous", 20, 2, 1)
    assert first["staleness"] > 0, "the generators have kept in step with the learner"
    assert sorted(first["applied"]) == sorted(lines_of(case, "answered"))
    shutil.rmtree(case.folder / "run/checkpoints")
    (case.folder / "result").unlink()
    assert run_to_end(case, "asynchronous", 0, 1, 2) == first
