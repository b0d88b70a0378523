"""A restart is the same run as that of plain Python, or the job stops before it saves."""

import random
import re
import subprocess
import tempfile

import pytest
from harness import HANG_SECONDS
from interpreter import PYTHON
from sweeps import SEED, amount
from torchrunning import SCRIPTS, TWO, environment, expect, start, torchrun

pytestmark = pytest.mark.forks("torch")
SLOW = pytest.mark.slow
SOAK = pytest.mark.soak

SCRIPT = SCRIPTS / "same_run.py"
CHOICES = {
    "data": "by_step python numpy torch loader workers augmented",
    "split": "before_load after_load",
    "noise": "none dropout forcing target",
    "schedule": "none warm by_epoch",
    "average": "none module buffers",
    "every": "6 6 4",
    "layout": "last numbered",
    "best": "none global attribute",
    "counter": "none before_model after_step entry tensor patience",
    "history": "none objects rows array window",
    "habit": "none meters offset",
    "mistake": "none none none none forgets_average forgets_schedule forgets_shadow skips_epoch",
}


def result_in(text):
    return re.findall("RESULT .*", text)[-1]


def plain_result(case, *words):
    (folder := case.folder / "plain").mkdir()
    options = {"cwd": folder, "env": environment(), "text": True, "timeout": HANG_SECONDS}
    return result_in(subprocess.check_output([PYTHON, *words], **options))


def saved_step(case):
    import torch

    return torch.load(case.folder / "last.pt")["step"]


@pytest.mark.parametrize(
    ("words", "kills"),
    [
        pytest.param(
            "data=loader split=after_load noise=forcing schedule=warm average=module",
            "12:validation,14:step,24:validation",
            marks=SLOW,
        ),
        pytest.param("data=torch noise=target", "14:step", marks=SLOW),
        pytest.param("schedule=warm", "6:validation,12:validation,18:validation", marks=SOAK),
        pytest.param("schedule=warm layout=numbered", "7:step,18:validation", marks=SOAK),
        pytest.param("mistake=forgets_shadow counter=patience habit=offset", "15:step", marks=SOAK),
        pytest.param("data=augmented every=4 noise=target", "10:step,22:step", marks=SOAK),
        pytest.param("data=workers every=4 noise=dropout", "10:step", marks=SOAK),
        pytest.param("data=numpy split=after_load mistake=forgets_schedule", "14:step", marks=SOAK),
    ],
)
def test_a_restart_gives_plain_pythons_weights_and_scores(case, words, kills):
    run = expect(start(case, SCRIPT, *words.split(), KILL=kills), 0)
    assert result_in(run.text()) == plain_result(case, SCRIPT, *words.split()), run.text()
    assert run.summary()["failures_total"] == len(kills.split(","))
    assert "differs" not in run.text() and "in full" not in run.text(), run.text()


@SOAK
def test_a_rank_that_saves_nothing_continues_its_generators_too(case):
    words = [*TWO, SCRIPT, "data=python", "noise=dropout"]
    run = expect(start(case, *words, KILL="12:validation,15:step"), 0)
    for path in (*case.folder.glob("*.pt"), case.folder / "scores.csv"):
        path.unlink()
    assert result_in(run.text()) == result_in(torchrun(case, "--standalone", *words))


@SLOW
def test_a_script_without_seeds_keeps_its_split_and_repeats_no_batch(case):
    words = [SCRIPT, "seed=no", "data=python"]
    first = expect(start(case, *words, KILL="14:step"), 0, "24 batches, 0 leaks")
    assert "differs" not in first.text()
    for path in (case.folder / "last.pt", case.folder / "scores.csv"):
        path.unlink()
    assert result_in(expect(start(case, *words), 0).text()) != result_in(first.text())


@SOAK
def test_a_batch_that_was_fetched_ahead_is_only_a_warning(case):
    expect(start(case, SCRIPT, "data=ahead", KILL="15:step"), 0, "other random numbers")


@pytest.mark.parametrize(
    ("words", "said"),
    [
        pytest.param("mistake=skips_epoch", "step 13 has other inputs", marks=SLOW),
        pytest.param("mistake=forgets_average average=module", "of the class Net", marks=SLOW),
        pytest.param("mistake=forgets_average average=buffers", "of the class Module", marks=SOAK),
        pytest.param("mistake=forgets_schedule schedule=by_epoch", "lost its count", marks=SOAK),
        pytest.param("mistake=skips_epoch noise=dropout", "step 13 has other inputs", marks=SOAK),
    ],
)
def test_what_a_script_loses_stops_it_before_the_harm(case, words, said):
    expect(start(case, SCRIPT, *words.split(), KILL="15:step"), 1, "wrong resume", said)
    assert saved_step(case) == (18 if "by_epoch" in words else 12)


@SOAK
def test_a_later_session_repeats_the_code_after_a_save(case):
    expect(start(case, "--max-restarts=0", SCRIPT, KILL="12:validation"), 1)
    assert saved_step(case) == 12
    run = expect(start(case, SCRIPT), 0, "resumed from step 6")
    assert result_in(run.text()) == plain_result(case, SCRIPT)
    assert not list(run.folder.glob("kept/**/last.pt"))


@SOAK
def test_code_that_cannot_be_repeated_stops_the_job_unless_that_is_accepted(case):
    with tempfile.TemporaryDirectory(dir="/dev/shm") as other_mount:
        script = case.folder / "elsewhere.py"
        script.write_text(f"import os; os.chdir('{other_mount}')\n{SCRIPT.read_text()}")
        run = start(case, script, KILL="12:validation")
        expect(run, 1, "would skip the code after the save of step 12")
        expect(start(case, "--resume-check=warn", script), 0, "resumed from step 12")


@SOAK
def test_a_run_folder_without_room_for_the_summary_does_not_fail_the_job(case):
    run = start(case, "--no-python", "mkdir", "-p", "run/summary.json/in_the_way")
    expect(run, 0, "summary.json")


@SOAK
@pytest.mark.forks("trl")
def test_a_reference_model_that_follows_the_policy_is_saved(case):
    script = SCRIPTS / "moving_reference.py"
    run = expect(start(case, script, KILL=6), 0, "resumed from step 6")
    assert result_in(run.text()) == plain_result(case, script)


def draw(seed):
    generator = random.Random(seed)
    way = {name: generator.choice(values.split()) for name, values in CHOICES.items()}
    saves = range(int(way["every"]), 25, int(way["every"]))
    moments = [f"{step}:step" for step in range(1, 24)] + [f"{step}:validation" for step in saves]
    return way, ",".join(generator.sample(moments, generator.choice([1, 1, 2, 3])))


@SOAK
@pytest.mark.parametrize("number", range(amount(sampled=24, whole=200)))
def test_generated(case, number):
    way, kills = draw(f"{SEED}-{number}")
    words = [SCRIPT, *(f"{name}={value}" for name, value in way.items())]
    print(*words, kills)
    run = start(case, *words, KILL=kills).wait(HANG_SECONDS)
    # The restart cannot tell the draws of the split from those of its first batch.
    is_ambiguous = (way["data"], way["split"]) == ("python", "after_load")
    if run.status != 0 and (way["mistake"] not in ("none", "forgets_shadow") or is_ambiguous):
        # A restart that skips its last epoch makes no step, and so never reaches its last save.
        is_idle = way["mistake"] == "skips_epoch" and "resumed" not in run.text()
        expect(run, 1, "--resume-check=warn" if is_idle else "wrong resume")
        return
    expect(run, 0)
    assert result_in(run.text()) == plain_result(case, *words), run.text()
