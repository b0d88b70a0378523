"""Which checkpoint a Trainer gets."""

import re
import shutil
import subprocess

import pytest
from interpreter import PYTHON
from torchrunning import MATCHES, SCRIPTS, environment, expect, needs, start

pytestmark = [pytest.mark.soak, pytest.mark.forks("transformers")]

STAGES = SCRIPTS / "stages.py"


def assert_pythons_result(case, *words, **variables):
    (folder := case.folder / "plain").mkdir()
    command = [PYTHON, STAGES, *words]
    subprocess.run(command, cwd=folder, env=environment(**variables), check=True, timeout=300)
    assert (case.folder / "result").read_text() == (folder / "result").read_text()


@pytest.mark.parametrize("words, step", [("two", 15), ("two saved", 15), ("stamped", 10)])
def test_the_right_checkpoint_is_found(case, words, step):
    run = expect(start(case, STAGES, *words.split(), KILL=1), 0, f"from step {step} ({MATCHES}")
    assert "did not load its newer checkpoint" not in run.text()
    assert_pythons_result(case, *words.split())


def test_a_stage_neither_loads_nor_overwrites_the_checkpoint_of_a_later_one(case):
    run = expect(start(case, STAGES, "folds", KILL=1), 1, "started over", "after step 20")
    assert MATCHES not in run.text()


@pytest.mark.parametrize("words", [[], ["stream"]])
def test_a_warning_tells_if_a_resume_reads_a_stream_again(case, words):
    run = expect(start(case, STAGES, *words, KILL=1), 0, MATCHES)
    assert ("reads its streamed dataset from the start" in run.text()) == bool(words), run.text()
    assert_pythons_result(case, *words)


def test_a_finished_training_takes_no_further_step(case):
    expect(start(case, STAGES, "late", KILL=1), 0, "without a further step")
    assert_pythons_result(case)


def test_a_state_that_loading_rounds_is_a_warning(case):
    expect(start(case, STAGES, "adafactor", KILL=1), 0, "from step 10", "rounded to 16 bits")


@pytest.fixture
def lost_run_folder(case):
    shutil.rmtree(expect(start(case, "--max-restarts=0", STAGES, KILL=1), 1).folder)


@pytest.mark.usefixtures("lost_run_folder")
@pytest.mark.parametrize(
    ("options", "said", "steps"),
    [(["--same-run"], "the Trainer resumes from", 22 - 10), ([], "give --same-run", 22)],
    ids=["asked", "unasked"],
)
def test_it_resumes_without_its_run_folder_only_if_asked(case, options, said, steps):
    run = expect(start(case, *options, STAGES), 0, said, "has the same training arguments")
    assert run.summary()["steps"] == steps
    assert_pythons_result(case)


@pytest.mark.usefixtures("lost_run_folder")
def test_other_arguments_start_over_and_keep_the_checkpoint(case):
    earlier = (case.folder / "out/main/checkpoint-10/optimizer.pt").read_bytes()
    run = expect(start(case, STAGES, RATE=0.02), 0, "does not resume from")
    assert [each.read_bytes() for each in run.folder.rglob("optimizer.pt")] == [earlier]
    assert_pythons_result(case, RATE=0.02)


@pytest.mark.cold
def test_a_completed_lightning_script_keeps_its_own_choice_of_a_checkpoint(case):
    script, variables = SCRIPTS / "lightning_last.py", needs("lightning")
    expect(start(case, script, RATE=0.01, **variables), 0)
    run = expect(start(case, script, RATE=0.1, **variables), 0, "this is a new run")
    env = environment(RATE=0.1, **variables)
    plain = subprocess.check_output([PYTHON, script], env=env, cwd=case.folder, text=True)
    assert re.search("RESULT .*", plain)[0] in run.text()
