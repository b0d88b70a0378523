"""How a Trainer reads its batches: a schedule by steps, and the memory of an evaluation."""

import re

import pytest
from launching import SCRIPTS, WAITING, launch, sha_of

pytestmark = [pytest.mark.soak, pytest.mark.forks("transformers")]


def test_a_data_schedule_by_steps_survives_a_stop_and_a_kill(case):
    command = [SCRIPTS / "data_schedule.py", "0"]
    expected = sha_of(launch(case, "undisturbed", command))
    launch(case, "run", command, options=["--steps=3"])
    run = launch(case, "run", command, replicas=2, sets=WAITING, inject=["kill:replica=0,step=5"])
    assert sha_of(run) == expected and len(run.summary()["failures"]) == 1, run.text()
    assert "teson: `" not in run.text(), run.text()


def test_a_schedule_that_the_loaders_workers_miss_is_named_at_the_first_checkpoint(case):
    text = launch(case, "run", [SCRIPTS / "data_schedule.py", "1"], options=["--steps=3"]).text()
    assert "shown` has changed within an epoch" in text, text


def test_an_evaluation_holds_a_few_batches_and_keeps_its_random_numbers(case):
    command = [SCRIPTS / "evaluations.py"]
    launch(case, "run", command, options=["--steps=2"])
    text = launch(case, "run", command, replicas=2, sets=WAITING).text()
    assert "RESULT [4768019, 4397080, 5033495]" in text, (
        text
    )  # Release 0.5.0 draws these, in rounds of 128.
    assert int(re.search(r"HELD (\d+)", text)[1]) <= 10, text
