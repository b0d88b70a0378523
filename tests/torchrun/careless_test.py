"""A restart gives the result and the files of plain Python, or the job stops before the harm."""

import re
import signal
import sqlite3
import subprocess
import tempfile
from pathlib import Path

import pytest
from baselines import baseline
from harness import HANG_SECONDS
from interpreter import PACKAGE, PYTHON
from torchrunning import MATCHES, SCRIPTS, TWO, environment, expect, start

pytestmark = pytest.mark.forks("torch")

CARELESS = SCRIPTS / "careless.py"
LINES = [str(step) for step in range(4, 41, 4)]


@baseline
def plain_result(case):
    (folder := case.folder / "plain").mkdir()
    options = {"cwd": folder, "env": environment(), "text": True, "timeout": HANG_SECONDS}
    printed = subprocess.check_output([PYTHON, CARELESS, "none"], **options)
    assert (folder / "results.csv").read_text().split() == LINES
    return re.search("RESULT .*", printed)[0]


def step_in(path):
    import torch

    return torch.load(path)[0]


@pytest.fixture
def other_mount():
    with tempfile.TemporaryDirectory(dir="/dev/shm") as folder:
        yield Path(folder)


@pytest.mark.slow
def test_a_resume_on_used_data_stops_before_it_saves_unless_that_is_accepted(case):
    run = start(case, CARELESS, "rereads", KILL=24)
    expect(run, 1, "wrong resume: step 21 has the data of step 1.", "--resume-check=warn")
    assert step_in(case.folder / "out/last.pt") == 20
    run = start(case, "--resume-check=warn", CARELESS, "rereads", KILL=24)
    expect(run, 0, "the resume differs: step 21 has the data of step 1.")


@pytest.mark.slow
def test_other_data_does_not_cure_the_scripts_own_error(case):
    run = expect(start(case, CARELESS, "has_a_bad_batch"), 1, "batch 26 is damaged")
    assert re.match("rank 0 .* exit code 1; the restart has other data", run.summary()["reason"])
    assert step_in(case.folder / "out/last.pt") == 20


@pytest.mark.parametrize(
    "kill", [pytest.param(24, marks=pytest.mark.slow), pytest.param(21, marks=pytest.mark.soak)]
)
def test_weights_that_were_swapped_in_for_the_save_are_no_match(case, kill):
    run = start(case, CARELESS, "saves_an_average", KILL=kill)
    expect(run, 1, "wrong resume: the weights are only near")
    assert step_in(case.folder / "out/last.pt") == 20


@pytest.mark.slow
def test_uneven_ranks_get_true_counts(case):
    run = expect(start(case, *TWO, CARELESS, "is_uneven", KILL=24), 0, "resumed from step 20")
    # The kill may come before the other rank has reported its step.
    assert run.summary()["steps"] == 40 and run.summary()["steps_lost"] in (3, 4)
    assert "ledger" not in run.text()


@pytest.mark.slow
def test_a_completed_script_trains_again_on_data_that_is_not_seen(case):
    database = sqlite3.connect(case.folder / "rows.db", isolation_level=None)
    database.execute("create table rows (id)")
    for rows in (20, 40):
        database.executemany("insert into rows values (0)", [()] * 20)
        run = expect(start(case, CARELESS, "reads_a_database"), 0)
        assert step_in(case.folder / "out/last.pt") == rows
    assert plain_result(case) in run.text()
    assert [step_in(each) for each in run.folder.glob("kept/**/last.pt")] == [20]
    assert (case.folder / "results.csv").read_text().split() == LINES[:5] + LINES


@pytest.mark.slow
@pytest.mark.parametrize(("habit", "said"), [("only_exports", "from step 0"), ("none", MATCHES)])
def test_repeated_steps_append_their_lines_once(case, habit, said):
    (table := case.folder / "results.csv").write_text("earlier\n")
    run = expect(start(case, CARELESS, habit, KILL=28), 0, said, plain_result(case))
    assert table.read_text().split() == ["earlier", *LINES]
    (removed,) = run.folder.glob("appended/*-removed/**/results.csv")
    assert removed.read_text().split()[6:8] == ["24", "28"]


@pytest.mark.soak
@pytest.mark.parametrize("kill", [6, 9])
def test_a_restart_before_the_first_save_appends_its_lines_once(case, kill):
    expect(start(case, CARELESS, "none", KILL=kill), 0, plain_result(case))
    assert (case.folder / "results.csv").read_text().split() == LINES


@pytest.mark.soak
@pytest.mark.parametrize("habit", ["only_exports", "none"])
def test_the_lines_of_another_experiment_are_never_taken_back(case, habit):
    expect(start(case, CARELESS, habit, KILL=26, NEIGHBOUR=1), 1, "another process has")
    assert "24\nanother experiment\n" in (case.folder / "results.csv").read_text()


@pytest.mark.slow
def test_a_forgotten_best_score_is_restored(case):
    expect(start(case, CARELESS, "none", BEST=20, KILL=24), 0, plain_result(case))
    assert step_in(case.folder / "out/best.pt") == 20


@pytest.mark.soak
def test_a_best_score_that_is_a_tensor_is_restored(case, other_mount):
    expect(start(case, CARELESS, "scores_with_tensors", BEST=20, KILL=34, OUT=other_mount), 0)
    assert step_in(other_mount / "best.pt") == 20


@pytest.mark.soak
def test_a_script_that_knows_its_score_may_improve_right_after_a_plateau(case):
    expect(start(case, CARELESS, "knows_its_score", BEST=0, KILL=34), 0, plain_result(case))
    assert step_in(case.folder / "out/best.pt") == 40


@pytest.mark.soak
def test_a_model_that_still_improves_is_replaced_with_a_backup(case, other_mount):
    run = start(case, CARELESS, "none", BEST=40, KILL=34, OUT=other_mount)
    expect(run, 0, "that it has not loaded", plain_result(case))
    assert step_in(other_mount / "best.pt") == 40
    assert [step_in(each) for each in run.folder.glob("kept/**/best.pt")] == [30]


@baseline
def torchruns_histories(case):
    (folder := case.folder / "plain").mkdir()
    words = [PYTHON, "-m", "torch.distributed.run", "--standalone", *TWO, SCRIPTS / "histories.py"]
    variables = environment() | {"PYTHONPATH": str(PACKAGE)}
    subprocess.run(map(str, words), cwd=folder, env=variables, timeout=HANG_SECONDS, check=True)
    return histories_in(folder)


def histories_in(folder):
    names = (f"{kind}-{rank}.json" for kind in ("history", "curves", "epochs") for rank in (0, 1))
    return "\n".join((folder / name).read_text() for name in names)


@pytest.mark.slow
def test_files_that_are_written_from_unsaved_lists_keep_their_entries(case):
    expect(start(case, *TWO, SCRIPTS / "histories.py", KILL="13 28", PYTHONPATH=PACKAGE), 0)
    assert histories_in(case.folder) == torchruns_histories(case)


@pytest.mark.soak
def test_unsaved_lists_outlast_a_stop_right_after_a_save(case):
    words = [*TWO, SCRIPTS / "histories.py"]
    run = start(case, *words, WAIT=11, PYTHONPATH=PACKAGE)
    run.wait_step(11)
    run.process.send_signal(signal.SIGTERM)
    expect(run, 1, "stopped")
    expect(start(case, *words, PYTHONPATH=PACKAGE), 0, "resumed from step")
    assert histories_in(case.folder) == torchruns_histories(case)
