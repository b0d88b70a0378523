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


@pytest.mark.parametrize("kind", ["trainer", "loop"])
@pytest.mark.parametrize("step", [4, 8])
def test_a_loader_keeps_its_own_iter_and_its_count_of_epochs_through_a_restart(case, kind, step):
    command = [SCRIPTS / "own_loader.py", kind]
    expected = re.findall("WEIGHT .*", plain(case, command))
    kill = [f"kill:replica=0,step={step}"]
    run = launch(case, "run", command, sets=["checkpoint.every=1"], inject=kill)
    assert len(run.summary()["failures"]) == 1
    assert re.findall("WEIGHT .*", run.text()) == expected and expected, run.text()


def test_a_loader_that_passes_attributes_on_is_not_copied(case):
    command = [SCRIPTS / "own_loader.py", "loop", "forwarding"]
    run = launch(case, "run", command, replicas=2, sets=WAITING)
    assert re.findall("WEIGHT .*", run.text()) == re.findall("WEIGHT .*", plain(case, command))


def test_a_model_may_choose_its_trained_layers_in_train(case):
    command = [SCRIPTS / "own_loader.py", "trainer", "thawing"]
    run = launch(case, "run", command, replicas=2, sets=WAITING)
    assert re.findall("WEIGHT .*", run.text()) == re.findall("WEIGHT .*", plain(case, command))
