"""After a restart, each variable of the script is as it was at that step, or the run stops."""

import signal
import subprocess

import pytest
from baselines import baseline
from harness import HANG_SECONDS
from interpreter import PYTHON
from torchrunning import SCRIPTS, TWO, environment, expect, start

pytestmark = pytest.mark.forks("torch")

SCRIPT = SCRIPTS / "variables.py"


def results_in(folder):
    return "\n".join(each.read_text() for each in sorted(folder.glob("result-*")))


def undisturbed(case, *words):
    (folder := case.folder / "plain").mkdir()
    command = map(str, [PYTHON, *words])
    subprocess.run(command, cwd=folder, env=environment(), timeout=HANG_SECONDS, check=True)
    return results_in(folder)


@baseline
def plain_result(case):
    return undisturbed(case, SCRIPT)


def assert_is_quiet(run):
    assert "differs" not in run.text() and "in full" not in run.text(), run.text()


@pytest.mark.slow
def test_counters_meters_and_histories_outlast_restarts(case):
    assert_is_quiet(expect(start(case, SCRIPT, KILL="10 14 21"), 0))
    assert results_in(case.folder) == plain_result(case)


@pytest.mark.soak
def test_a_rank_that_hears_late_of_a_save_gets_its_variables_too(case):
    assert_is_quiet(expect(start(case, *TWO, SCRIPT, KILL="10 21"), 0))
    torchrun = ["-m", "torch.distributed.run", "--standalone", *TWO]
    assert results_in(case.folder) == undisturbed(case, *torchrun, SCRIPT)


@pytest.mark.soak
def test_ranks_that_join_get_the_counters_of_rank_0(case):
    expect(start(case, "--max-restarts=0", SCRIPT, KILL=10), 1)
    assert_is_quiet(expect(start(case, *TWO, SCRIPT), 0, "resumed from step 8"))
    for rank in (0, 1):
        assert (case.folder / f"result-{rank}").read_text().startswith(f"{24 * 4 * 8}\n")


@pytest.mark.soak
def test_a_rank_that_has_missed_the_last_save_gets_the_counters_of_rank_0(case):
    run = start(case, *TWO, SCRIPT, WAIT=9)
    run.wait_step(9)
    run.process.send_signal(signal.SIGTERM)
    expect(run, 1, "stopped")
    assert_is_quiet(expect(start(case, *TWO, SCRIPT), 0, "resumed from step 9"))
    assert (case.folder / "result-1").read_text().startswith(f"{24 * 4 * 8}\n")


@pytest.mark.soak
@pytest.mark.parametrize("step", [9, 18])
def test_variables_outlast_a_stop_by_the_scripts_own_handler(case, step):
    run = start(case, SCRIPT, WAIT=step)
    run.wait_step(step)
    run.process.send_signal(signal.SIGTERM)
    expect(run, 1, "stopped")
    assert_is_quiet(expect(start(case, SCRIPT), 0, f"resumed from step {step}"))
    assert results_in(case.folder) == plain_result(case)


@pytest.mark.soak
@pytest.mark.parametrize(
    ("words", "name"),
    [
        ([SCRIPT, "has_a_huge_table"], "`visits` in main"),
        ([SCRIPT, "copies_its_model"], "`stopper.weights` in main"),
        ([*TWO, SCRIPT, "has_a_baseline"], "`baseline` in main"),
    ],
    ids=["table", "model", "baseline"],
)
def test_what_cannot_be_restored_stops_the_run_with_its_name(case, words, name):
    import torch

    expect(start(case, *words, KILL=10), 1, "wrong resume", name, "Save and load it")
    assert torch.load(case.folder / "last.pt")[0] == 8
