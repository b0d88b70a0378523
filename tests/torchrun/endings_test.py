"""A restart hides no failure of the script's own, and signals act as under torchrun."""

import pytest
from interpreter import PACKAGE
from torchrunning import MATCHES, SCRIPTS, TWO, expect, start

pytestmark = pytest.mark.forks("torch")
SLOW = pytest.mark.slow
SOAK = pytest.mark.soak


def run_with(case, habit, *options):
    words = [*TWO, "--snapshots=off", *options, SCRIPTS / "endings.py", habit]
    return start(case, *words, PYTHONPATH=PACKAGE)


@pytest.mark.parametrize(
    ("habit", "said", "saved_step"),
    [
        pytest.param("always_raises", "'accuracy'; 3 attempts failed", 10, marks=SLOW),
        pytest.param("always_exits", "exit code 1; 3 attempts failed", 10, marks=SOAK),
        pytest.param("skips_existing", "without saving it", 10, marks=SOAK),
    ],
)
def test_a_job_that_has_not_done_its_work_fails_and_keeps_its_checkpoint(
    case, habit, said, saved_step
):
    import torch

    run = expect(run_with(case, habit), 1, said)
    assert run.summary()["status"] == "failed"
    assert torch.load(case.folder / "out/last.pt")[0] == saved_step


@pytest.mark.parametrize(
    ("habit", "error"),
    [
        pytest.param("names_cuda_at_the_end", "RuntimeError", marks=SLOW),
        pytest.param("is_reset_at_the_end", "ConnectionResetError", marks=SOAK),
        pytest.param("raises_at_the_end", "KeyError", marks=SOAK),
    ],
)
def test_a_restart_does_not_hide_an_exception_after_the_last_save(case, habit, error):
    expect(run_with(case, habit), 1, error, "resumed from step 30", "3 attempts failed")


@pytest.mark.slow
def test_a_single_exception_after_a_save_is_survived(case):
    run = expect(run_with(case, "raises_once"), 0, "resumed from step 0")
    assert run.summary()["steps"] == 40


@pytest.mark.slow
def test_a_kill_just_after_the_last_checkpoint_is_in_place_is_survived(case):
    run = expect(run_with(case, "dies_in_the_last_save"), 0, f"from step 30 ({MATCHES}")
    assert run.summary()["steps"] == 40 and run.summary()["failures_total"] == 1


@pytest.mark.cold
@pytest.mark.soak
def test_a_forked_child_dies_of_sigterm(case):
    expect(run_with(case, "forks", "--max-restarts=0"), 0)


@pytest.mark.cold
@pytest.mark.parametrize("habit", ["signals_itself", "is_signalled"])
@pytest.mark.soak
def test_a_sigterm_outside_a_preemption_ends_the_rank(case, habit):
    run = expect(run_with(case, habit), 0, f"from step 10 ({MATCHES}")
    (failure,) = run.summary()["failures"]
    assert failure["cause"].startswith("rank 1 on") and failure["cause"].endswith("SIGTERM")
