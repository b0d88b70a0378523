"""How a Trainer reads its batches: a schedule by steps, streams, and an evaluation's memory."""

import collections
import re

import pytest
from launching import SCRIPTS, WAITING, launch, plain, sha_of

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


@pytest.mark.parametrize("kind", ["cursor", "shuffled", "own", "random"])
def test_a_replacement_finds_its_place_in_a_stream_before_it_joins(case, kind):
    command = [SCRIPTS / "sought_stream.py", kind]
    if kind == "random":  # Plain Python draws other numbers.
        expected = launch(case, "undisturbed", command).text()
    else:
        expected = plain(case, command)
    launch(case, "run", command, options=["--steps=5"])
    (case.folder / "reads").unlink()
    run = launch(case, "run", command, replicas=2, inject=["kill:replica=0,step=20"], sets=WAITING)
    assert re.search("RESULT.*", expected)[0] in run.text() and sha_of(run), run.text()
    assert len(run.summary()["failures"]) == 1 and "teson: `" not in run.text(), run.text()

    reads = [line.split() for line in (case.folder / "reads").read_text().splitlines()]
    *_, replacement = dict(reads)
    joined = collections.Counter(has_joined for pid, has_joined in reads if pid == replacement)
    # A step has four samples, and five steps are left.
    assert joined["1"] <= 4 * 6 and joined["0"] >= 1, joined
    assert (joined["0"] <= 4 * 2) == (kind in ("cursor", "random")), joined


def test_an_evaluation_holds_a_few_batches_and_keeps_its_random_numbers(case):
    command = [SCRIPTS / "evaluations.py"]
    launch(case, "run", command, options=["--steps=2"])
    text = launch(case, "run", command, replicas=2, sets=WAITING).text()
    assert "RESULT [4768019, 4397080, 5033495]" in text, (
        text
    )  # Release 0.5.0 draws these, in rounds of 128.
    assert int(re.search(r"HELD (\d+)", text)[1]) <= 10, text
