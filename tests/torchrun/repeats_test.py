"""A repeated command after a failure, or with --resume. healthy_test.py has the other cases."""

import os
import shutil

import pytest
from interpreter import PYTHON
from torchrunning import DDP, MATCHES, SCRIPTS, expect, start

pytestmark = pytest.mark.forks("transformers")

STAGES = SCRIPTS / "stages.py"
NEW = "this is a new run"
SAME = "continues its earlier run"


def steps_of(run):
    return [each["step"] for each in run.lines("metrics.jsonl")]


@pytest.mark.slow
def test_an_interrupted_trainer_resumes_after_an_edit_but_not_in_another_folder(case):
    for name in ("same", "other"):
        (case.folder / "killed").unlink(missing_ok=True)
        expect(start(case, "--max-restarts=0", STAGES, name=name, KILL=1, OUT=name), 1)
    edited = start(case, STAGES, name="same", KILL=1, OUT="same", RATE=0.02)
    expect(edited, 0, SAME, "($RATE, learning_rate)", f"from step 10 ({MATCHES}")
    moved = expect(start(case, STAGES, name="other", KILL=1, OUT="third"), 0, NEW)
    assert steps_of(moved) == list(range(1, 23)) and moved.summary()["failures_total"] == 0
    back = expect(start(case, STAGES, name="other", KILL=1, OUT="other"), 0, "Trainer resumes from")
    assert back.summary()["steps"] == 22 - 10


@pytest.mark.slow
def test_a_completed_trainer_is_trained_again_unless_it_may_be_a_chain(case):
    for said in ("completed", f"{NEW}, since the earlier run has completed"):
        assert steps_of(expect(start(case, STAGES), 0, said)) == list(range(1, 23))
    expect(start(case, STAGES, name="chain", KILL=1, OUT="chain"), 0, MATCHES)
    expect(start(case, STAGES, name="chain", KILL=1, OUT="chain"), 1, "nothing was trained")
    run = start(case, "--same-run", STAGES, name="chain", KILL=1, OUT="chain")
    expect(run, 0, "without a further step")


@pytest.mark.soak
def test_a_trainer_does_not_take_the_result_of_a_command_that_ran_in_between(case):
    results = []
    for name, rate in (("first", 0.01), ("second", 0.02), ("first", 0.01)):
        run = expect(start(case, STAGES, name=name, RATE=rate), 0)
        results.append((case.folder / "result").read_text())
    assert results[0] == results[2] != results[1] and NEW in run.text()
    (notes := run.folder / "notes.jsonl").touch()
    larger = start(case, "--nproc-per-node=2", STAGES, name="first", RATE=0.01)
    assert expect(larger, 0, NEW, "the number of ranks").summary()["steps"] > 0 and notes.exists()


@pytest.mark.soak
def test_a_requeue_does_not_go_back_to_the_checkpoint_that_the_run_began_from(case):
    expect(start(case, "--max-restarts=0", STAGES, name="first", KILL=1), 1)
    (case.folder / "killed").unlink()
    words = ["--max-restarts=0", STAGES, "late"]
    expect(start(case, *words, KILL=1, FROM="out/main/checkpoint-10"), 1)
    again = start(case, *words, KILL=1, FROM="out/main/checkpoint-10")
    expect(again, 0, SAME, "without a further step")


@pytest.mark.soak
def test_a_new_run_never_gets_the_checkpoint_of_the_earlier_one(case):
    expect(start(case, STAGES), 0)
    first = (case.folder / "result").read_text()
    expect(start(case, "--max-restarts=0", STAGES, RATE="typo"), 1)
    run = expect(start(case, STAGES, RATE=0.02, KILL=1), 0, NEW, f"from step 10 ({MATCHES}")
    assert run.summary()["steps"] == 22 and (case.folder / "result").read_text() != first
    (kept,) = run.folder.glob("kept/**/checkpoint-22")
    assert sorted(os.listdir(kept)) == sorted(os.listdir(case.folder / "out/main/checkpoint-22"))


@pytest.mark.slow
def test_same_run_takes_a_new_run_back(case):
    script = [DDP, "out", "needs_flag"]
    expect(start(case, *script), 0)
    expect(start(case, "--max-restarts=0", *script, FAULTS="kill:4"), 1, NEW, "--same-run")
    run = expect(start(case, "--same-run", "--resume=flag steps=25", *script), 0, MATCHES)
    assert steps_of(run) == list(range(1, 26))


@pytest.mark.soak
def test_resume_does_not_hand_a_completed_run_to_other_work(case):
    shutil.copy(SCRIPTS / "faults.py", case.folder)
    text = DDP.read_text()
    words = ["--resume=flag", "train.py", "out", "needs_flag"]
    for script in (text, text.replace("1e-2", "2e-2")):
        (case.folder / "train.py").write_text(script)
        run = expect(start(case, *words), 0)
    assert NEW in run.text() and steps_of(run) == list(range(1, 21))
    shutil.rmtree(case.folder / "out")
    expect(start(case, *words), 0, NEW, "gone")


@pytest.mark.parametrize("options", [[], ["--start-anew"]], ids=["edited", "anew"])
@pytest.mark.soak
def test_a_failure_before_the_first_save_does_not_load_the_earlier_run(case, options):
    words = ["--resume=flag", DDP, "out", "needs_flag"]
    expect(start(case, *words), 0)
    run = expect(start(case, *options, *words, FAULTS="kill:3"), 0)
    assert steps_of(run) == [1, 2, *range(1, 21)]


@pytest.mark.soak
def test_a_program_without_steps_keeps_no_files_when_it_is_repeated(case):
    for _ in range(2):
        run = start(case, "--no-python", PYTHON, "-c", "open('result', 'wb').write(bytes(9))")
        assert not list(expect(run, 0).folder.rglob("result"))


@pytest.mark.slow
def test_a_chain_goes_on_after_an_edit(case):
    shutil.copy(SCRIPTS / "faults.py", case.folder)
    for edit in ("", "", "# a comment"):
        (case.folder / "train.py").write_text(DDP.read_text() + edit)
        words = ["--resume=flag", "train.py", "out", "needs_flag", "further=10"]
        run = expect(start(case, *words), 0)
    expect(run, 0, "although the inputs have changed (train.py)", f"from step 20 ({MATCHES}")


@pytest.mark.soak
def test_a_trainer_that_saves_only_its_model_stops_or_keeps_its_schedule(case):
    run = start(case, STAGES, "only_model", name="strict", KILL=1, OUT="strict")
    expect(run, 1, "wrong resume", "no optimizer state")
    (case.folder / "killed").unlink()
    run = start(case, "--resume-check=warn", STAGES, "only_model", KILL=1)
    expect(run, 0, "no optimizer state")
    rates = [each["learning_rate"] for each in run.lines("metrics.jsonl")]
    assert rates[14:] == pytest.approx([0.01 * (22 - done) / 22 for done in range(10, 22)])
