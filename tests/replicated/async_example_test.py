"""examples/python/async_rl.py learns, keeps its processes busy, and uses each prompt once."""

import contextlib
import json
import os
import random
import re
import signal
import time

import pytest
from actor_programs import finish, processes, start
from harness import HANG_SECONDS, SOURCE, TESON, wait_until
from learners import lines
from released_runs import run
from sweeps import SEED, amount

pytestmark = pytest.mark.forks("torch")

EXAMPLE = SOURCE / "examples/python/async_rl.py"
SLEEPING = SOURCE / "tests/replicated/scripts/sleeping_rl.py"
VARIABLES = {"PYTHONPATH": str(EXAMPLE.parent), "OMP_NUM_THREADS": "1"}
VICTIMS = [
    lambda words: "teson.launch.worker" in words,
    lambda words: words[-1].startswith("generator-"),
    lambda words: words[1:2] == ["launch"],
    lambda words: words[1:2] == [str(SLEEPING)],
]


def logged(case):
    return lines(case.folder / "runs/async_rl", "logged/metrics.jsonl")


def assert_whole(case, text, updates):
    assert f"{4 * updates} prompts were used, {4 * updates} different ones" in text, text[-4000:]
    assert [each["step"] for each in logged(case)] == list(range(1, updates + 1))
    assert max(each["metrics"]["staleness"] for each in logged(case)) <= 2


@pytest.mark.soak
def test_the_reward_rises_and_reaches_the_report(case):
    text = finish(case, start(case, EXAMPLE, "--updates=40", env=VARIABLES), seconds=HANG_SECONDS)
    assert_whole(case, text, 40)
    rewards = [each["metrics"]["reward"] for each in logged(case)]
    assert sum(rewards[-5:]) / 5 > 0.4, rewards  # Guessing gets one in six.
    run(case, TESON.absolute(), "report", "runs/async_rl")
    page = (case.folder / "runs/async_rl/report.html").read_text()
    curve = json.loads(re.search(r'\["reward",(\{.*?\})\]', page)[1])
    assert curve["mean"] == pytest.approx(rewards, rel=1e-4)


@pytest.mark.soak
def test_a_finished_run_can_be_extended(case):
    for updates in 3, 8:
        program = start(case, EXAMPLE, f"--updates={updates}", env=VARIABLES)
        assert_whole(case, finish(case, program, seconds=HANG_SECONDS), updates)


@pytest.mark.soak
@pytest.mark.alone
def test_generators_and_learner_are_busy_nine_tenths_of_the_time(case):
    program = start(case, SLEEPING, "--updates=12", env=VARIABLES | {"PLAY_SECONDS": "1"})
    assert_whole(case, finish(case, program, seconds=HANG_SECONDS), 12)
    assert len(list(case.folder.glob("busy-*"))) == 3
    for path in case.folder.glob("busy-*"):
        spans = [list(map(float, line.split())) for line in path.read_text().splitlines()][4:]
        share = sum(end - began for began, end in spans) / (spans[-1][1] - spans[0][0])
        print(f"{path.name}: {share:.1%}")
        assert share >= 0.9


@pytest.mark.soak
def test_each_prompt_is_used_once_through_random_kills(case):
    dice = random.Random(SEED)
    kills = amount(8, 50)
    updates = 3 * kills
    words = "--max-restarts=1000", SLEEPING, f"--updates={updates}"
    program = start(case, *words, env=VARIABLES | {"PLAY_SECONDS": "0.1"})
    for number in range(kills):
        is_victim = VICTIMS[number % len(VICTIMS)]

        def victims(is_victim=is_victim):
            return sorted(pid for pid, x in processes(case).items() if x and is_victim(x))

        def is_due(number=number):
            return len(logged(case)) > 2 * number and victims()

        wait_until(is_due, HANG_SECONDS, lambda: program.text()[-4000:])
        time.sleep(dice.uniform(0, 0.2))
        with contextlib.suppress(ProcessLookupError, IndexError):
            os.kill(dice.choice(victims()), signal.SIGKILL)
    assert_whole(case, finish(case, program, seconds=HANG_SECONDS), updates)
