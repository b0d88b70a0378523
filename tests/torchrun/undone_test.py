"""A good checkpoint stays in place, and a stop during a restart leaves a true account."""

import pytest
from harness import wait_until
from interpreter import PACKAGE, PYTHON
from torchrunning import DDP, LIBRARIES, SCRIPTS, TWO, expect, start

pytestmark = [pytest.mark.soak, pytest.mark.forks("torch")]

UNDOING = "may have interrupted the last save"


def run_with(case, habit, *options, **variables):
    words = [*TWO, "--snapshots=off", *options, SCRIPTS / "undone.py", habit]
    return start(case, *words, PYTHONPATH=PACKAGE, **variables)


def saved_step(case):
    import torch

    return torch.load(case.folder / "last.pt")[0]


def stop_when_training_again(case, run):
    wait_until((case.folder / "trains_again").exists, 300, run.text)
    run.process.terminate()
    return expect(run, 1, "stopped")


@pytest.mark.parametrize("options", [[], ["--max-restarts=4"], ["--no-python", PYTHON]])
def test_a_repeated_exit_code_is_not_blamed_on_the_checkpoint(case, options):
    for session in range(2):  # The same command again must not blame it either.
        run = expect(run_with(case, "exits", *options), 1, "3 attempts failed")
        # A program's status may stand for a kill, after which the code is repeated.
        repeats = session == 0 and "--no-python" in options
        assert (UNDOING in run.text()) == repeats and saved_step(case) == 30, run.text()


def test_a_crash_after_the_last_save_is_not_hidden_by_a_restart(case):
    expect(run_with(case, "crashes"), 1, "SIGSEGV; 3 attempts failed")
    assert saved_step(case) == 30


def test_a_stop_puts_an_undone_save_back_and_a_later_session_can_undo_it_again(case):
    for _ in range(2):
        run = stop_when_training_again(case, run_with(case, "dies_late", BROKEN_LOADER=1))
        expect(run, 1, UNDOING, "the files of the last save are put back")
        assert saved_step(case) == 30
        (case.folder / "trains_again").unlink()
    expect(
        run_with(case, "dies_late", "--resume-check=warn"), 0, "has ended without a further step"
    )


def test_a_stop_right_after_the_decision_to_undo_leaves_the_save_in_place(case):
    run = run_with(case, "dies_late", BROKEN_LOADER=1)
    wait_until(lambda: UNDOING in run.text(), 300, run.text)
    run.process.terminate()
    expect(run, 1)
    assert saved_step(case) == 30


def test_the_summary_counts_a_restart_from_step_0_that_is_stopped(case):
    summary = stop_when_training_again(case, run_with(case, "dies_early")).summary()
    assert (summary["steps"], summary["steps_lost"]) == (5, 14)


def test_the_steps_of_attempts_that_fail_during_their_resume_check_are_named(case):
    run = start(case, *TWO, "--snapshots=off", DDP, "out", FAULTS="raise:4 raise:4 raise:4")
    text = expect(run, 1, "3 attempts failed").text()
    assert text.count("the summary leaves out this attempt's 3 steps") == 2, text


def test_a_script_whose_first_save_was_torn_is_asked_to_save_after_the_restart(case):
    stop_when_training_again(case, run_with(case, "tears_first_save"))
    assert saved_step(case) >= 5


@pytest.mark.forks("transformers")
def test_a_trainer_that_starts_from_step_0_again_is_asked_to_save(case):
    """The script would end by itself before the check of a restart is due."""
    (case.folder / "hold").touch()
    words = [*TWO, "--snapshots=off", LIBRARIES, "trainer", "out"]
    run = start(case, *words, HOLD="hold", STEPS=200, EVERY=1000, FAULTS="kill:4")
    wait_until(lambda: "resumed from step 0" in run.text(), 300, run.text)
    run.process.terminate()
    saved = expect(run, 1, "stopped").summary()["steps"]
    assert saved < 200 and (case.folder / f"out/checkpoint-{saved}/optimizer.pt").exists()
