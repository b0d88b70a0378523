"""What a script forgets at a resume is found, and a new run takes only Tesón's own files."""

import signal

import pytest
from interpreter import PACKAGE
from torchrunning import MATCHES, SCRIPTS, TWO, expect, start

pytestmark = [pytest.mark.soak, pytest.mark.forks("torch")]

NEW = "this is a new run"


def run_with(case, habit, **variables):
    words = [*TWO, "--snapshots=off", SCRIPTS / "forgetful.py", habit]
    return start(case, *words, **{"PYTHONPATH": PACKAGE} | variables)


def test_a_warm_up_that_begins_again_after_a_requested_save_is_stopped(case):
    run = run_with(case, "warms_up", WAIT=22)
    run.wait_step(22)
    run.process.send_signal(signal.SIGTERM)
    expect(run, 1, "stopped")
    run = expect(run_with(case, "warms_up"), 1, MATCHES, "wrong resume")
    # The second step of the warm-up has a twentieth of the full rate.
    assert "the learning rate to 0.0005." in run.text() or "another learning rate" in run.text()


def test_a_decay_that_begins_again_is_stopped(case):
    run = run_with(case, "decays_by_epoch", KILL=31)
    expect(run, 1, "from step 30", "in step 32, a scheduler that has lost its count")


@pytest.mark.parametrize("habit", ["warms_up", "decays_by_epoch"])
def test_a_right_resume_gets_no_warning_and_keeps_no_files(case, habit):
    run = expect(run_with(case, habit, KILL=31, RESTORES=1), 0, f"from step 30 ({MATCHES}")
    assert "lost its count" not in run.text() and "has not loaded" not in run.text()
    assert not list(run.folder.glob("kept/**/last.*"))


@pytest.mark.parametrize(
    ("habit", "kill", "width"),
    [
        ("picks_best", 34, 8),
        ("picks_best", 24, 40_000),
        ("picks_best_anew", 34, 40_000),  # A large file is kept as a hard link.
        ("picks_best_anew", 54, 8),  # No step follows the save.
    ],
)
def test_the_best_model_outlasts_a_restart(case, habit, kill, width):
    import torch

    expect(run_with(case, habit, KILL=kill, WIDTH=width), 0)
    assert torch.load(case.folder / "out/best.pt")[0] == 20


@pytest.mark.parametrize("check", ["stop", "warn"])
def test_a_validation_before_the_first_step_does_not_cost_the_best_model(case, check):
    import torch

    run = run_with(case, "picks_best_at_start", KILL=34, PET_RESUME_CHECK=check)
    if check == "stop":
        expect(run, 1, "was stopped before it replaced")
        assert torch.load(case.folder / "out/best.pt")[0] == 20
    else:
        expect(run, 0, "that it has not loaded")
        assert [torch.load(each)[0] for each in run.folder.glob("kept/**/best.pt")] == [20]


def test_a_first_save_of_two_files_is_taken_back_whole(case):
    expect(run_with(case, "warms_up", KILL=10, RESTORES=1), 0, "resumed from step 0")


def test_a_changed_package_begins_a_new_run(case):
    (packages := case.folder / "site-packages").mkdir()
    for steps, said in [(20, ""), (20, "the script starts over"), (40, NEW)]:
        (packages / "recipes.py").write_text(f"STEPS = {steps}\n")
        run = expect(run_with(case, "has_a_package", PYTHONPATH=f"{PACKAGE}:{packages}"), 0, said)
        assert run.summary()["steps"] == steps


def test_a_new_run_leaves_the_scripts_event_files_in_the_run_folder(case):
    expect(run_with(case, "has_a_board", SEED=1), 0)
    run = expect(run_with(case, "has_a_board", SEED=2), 0, NEW)
    assert len(list(run.folder.glob("events.out.tfevents.*.0"))) == 2
    (moved,) = run.folder.glob("earlier/*/events.out.tfevents.*")
    assert b"learning_rate" in moved.read_bytes()
