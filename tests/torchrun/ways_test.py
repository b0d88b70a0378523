"""Scripts that step, save, resume, exit and launch in many ways, against the real torchrun."""

import random
import re
import subprocess

import pytest
from interpreter import PYTHON
from sweeps import SEED, amount
from torchrunning import MATCHES, SCRIPTS, TWO, environment, expect, start

pytestmark = [pytest.mark.soak, pytest.mark.forks("torch")]

WAYS = SCRIPTS / "ways.py"
TORCHRUN = [PYTHON, SCRIPTS / "real_torchrun.py", "--standalone", *TWO]
LAUNCHERS = {
    "direct": [*TWO, WAYS],
    "shell": [*TWO, "--no-python", "sh", "-c", '"$@" && echo done', "sh", PYTHON, WAYS],
    "torchrun": ["--no-python", "sh", "-c", '"$@" && echo done', "sh", *TORCHRUN, WAYS],
    "fork": ["--no-python", PYTHON, WAYS, "spawn=fork"],
    "spawn": ["--no-python", PYTHON, WAYS, "spawn=spawn"],
}
RESUMES = {"flag": "load=1", "pattern": "load={out/step_*}", "number": "load={#out/step_*}"}
CHOICES = {
    "step": "adamw grad masters by_hand groups scaler phases two_models clamped",
    "prelude": "none none warm_up dry_run stage",
    "writer": "torch handle buffer pickle numpy safetensors renamed thread program",
    "layout": "last numbered rotated folders",
    "resume": "itself flag pattern number",
    "exit": "return abrupt slices",
    "launcher": "direct direct direct shell torchrun fork",
}
MISTAKES = ["starts_over", "no_weights", "lost_head", "rank_0_only", "no_optimizer"]


def run_ours(case, kill="", launcher="direct", **way):
    options = [f"--resume={RESUMES[way['resume']]}"] if way.get("resume") in RESUMES else []
    words = [f"{name}={value}" for name, value in way.items()]
    return start(case, *options, *LAUNCHERS[launcher], *words, KILL=kill).wait(300)


def assert_torchruns_result(case, **way):
    (folder := case.folder / "plain").mkdir()
    words = [f"{name}={value}" for name, value in way.items() if name not in ("exit", "launcher")]
    command = map(str, [*TORCHRUN, WAYS, *words])
    subprocess.run(list(command), cwd=folder, env=environment(), check=True, timeout=300)
    for name in ("result_0", "result_1"):
        assert (case.folder / name).read_text() == (folder / name).read_text()


def files_below(*folders):
    return [path.read_bytes() for each in folders for path in each.rglob("*") if path.is_file()]


def draw(seed):
    generator = random.Random(seed)
    way = {name: generator.choice(values.split()) for name, values in CHOICES.items()}
    if way["layout"] == "last" and way["resume"] != "itself":
        way["resume"] = "flag"
    if generator.random() < 0.4:
        way["mistake"] = generator.choice(MISTAKES[: 4 if way["step"] == "by_hand" else 5])
        return way, f"{generator.choice([8, 9, 13, 14])}:after"
    step = generator.randrange(2, 30)
    # The script cannot time its kill within a thread's write, nor do we see a program's in time.
    if way["writer"] == "thread" and step % 5 == 0:
        step += 1
    can_tear = step % 5 == 0 and way["writer"] != "program"
    moment = generator.choice(["after", "torn", "between_files"] if can_tear else ["after"])
    if way["layout"] == "rotated" and moment == "between_files":
        moment = "after"  # Otherwise the script itself would leave an old checkpoint behind.
    return way, f"{step}:{moment}"


@pytest.mark.parametrize("number", range(amount(sampled=24, whole=200)))
def test_generated(case, number):
    way, kill = draw(f"{SEED}-{number}")
    print(way, kill)
    run = run_ours(case, kill, **way)
    if "mistake" in way:
        assert not re.search(r"resumed.*\(weights.* match", run.text()), run.text()
        assert "wrong resume" in run.text() or "may have lost work" in run.text(), run.text()
        (good,) = case.folder.glob("killed_*")
        assert good.read_bytes() in files_below(case.folder / "out", run.folder / "kept")
        return
    expect(run, 0)
    if way["exit"] == "slices":
        expect(run_ours(case, kill, **way), 0)
    text = "".join(each.text() for each in case.runs)
    assert "attempt 1 ended" in text and "differs" not in text and "in full" not in text, text
    if int(kill.split(":")[0]) > 5:
        assert re.search(r"resumed.*\(weights.* match", text) and "lost work" not in text, text
    assert_torchruns_result(case, **way)


@pytest.mark.parametrize(
    "words, kill, step, said",
    [
        ("writer=buffer resume=flag", "14:after", 10, "with load=1"),
        ("writer=program layout=numbered resume=number", "14:after", 10, "out/step_05"),
        ("layout=numbered resume=pattern", "6:after", 5, "but no checkpoint yet"),
        ("layout=numbered resume=pattern", "10:after", 5, "interrupted the last save"),
        ("layout=numbered resume=pattern", "14:damaged", 5, "gets the checkpoint before it"),
        ("layout=folders", "10:between_files", 5, "interrupted the last save, of '"),
        ("writer=pickle", "10:torn", 5, "interrupted the last save"),
        ("prelude=warm_up", "14:after", 10, "match up to step 13"),
        ("prelude=dry_run", "14:after", 10, "match up to step 13"),
        ("prelude=stage", "14:after", 3 + 10, ""),
        ("step=phases", "19:after", 15, "ended after step 19"),
        ("step=two_models", "14:after", 10, "match up to step 13"),
        ("step=masters", "14:after", 10, "steps of AdamW on 2 ranks"),
        ("launcher=torchrun", "7:after,14:after,19:after,24:after", 20, "on 2 ranks"),
        ("launcher=spawn", "14:after", 10, "on 2 ranks"),
    ],
    ids=lambda value: re.sub(r"\W+", "_", str(value))[:24],
)
def test_a_right_resume_matches(case, words, kill, step, said):
    way = dict(word.split("=") for word in words.split())
    run = expect(run_ours(case, kill, **way), 0, f"resumed from step {step} ({MATCHES};", said)
    assert run.summary()["steps"] == (33 if "stage" in words else 30)
    assert_torchruns_result(case, **way)
    assert not files_below(run.folder / "kept")


@pytest.mark.parametrize("mistake", MISTAKES)
def test_a_mistake_in_the_second_model_is_stopped_before_it_saves(case, mistake):
    run = run_ours(case, "14:after", step="two_models", writer="buffer", mistake=mistake)
    expect(run, 1, "wrong resume")
    assert (case.folder / "out/last").read_bytes() == (case.folder / "killed_14").read_bytes()


def test_a_later_model_may_have_a_writer_that_raises_no_events(case):
    way = dict(step="by_hand", prelude="stage", writer="program", mistake="starts_over")
    run = run_ours(case, "9:after", **way)
    assert "wrong resume" in run.text() or "may have lost work" in run.text(), run.text()
    good = (case.folder / "killed_9").read_bytes()
    assert good in files_below(case.folder / "out", run.folder / "kept")


def test_metrics_are_no_checkpoint(case):
    run = run_ours(case, "4:after", resume="flag")
    expect(run, 0, "from step 0 (no complete checkpoint was seen")
    assert_torchruns_result(case)


def test_rounded_weights_are_a_warning(case):
    expect(run_ours(case, "14:after", mistake="rounded"), 0, "step 10 (the state is", "rounds the")


def test_an_accepted_doubt_keeps_the_checkpoint(case):
    expect(run_ours(case, "14:after", mistake="averaged"), 1, "the weights are only near")
    run = start(case, "--resume-check=warn", *LAUNCHERS["direct"], "mistake=averaged")
    expect(run, 0, "step 10 (the weights are only")
    assert (case.folder / "killed_14").read_bytes() in files_below(run.folder / "kept")


@pytest.mark.parametrize("words", ["resume=flag", "resume=pattern layout=numbered writer=program"])
def test_a_chain_of_jobs_goes_on_until_no_work_is_left(case, words):
    way = dict(word.split("=") for word in words.split())
    for steps in (15, 30, 30):
        assert expect(run_ours(case, exit="slices", **way), 0).summary()["steps"] == steps
    assert_torchruns_result(case, **way)


def test_a_completed_script_that_starts_over_trains_again_unless_it_is_the_same_run(case):
    expect(run_ours(case, mistake="starts_over"), 0)
    before = sorted(files_below(case.folder / "out"))
    run = expect(run_ours(case, mistake="starts_over"), 0, "this is a new run")
    assert (run.summary()["status"], run.summary()["steps"]) == ("completed", 30)
    run = start(case, "--same-run", *LAUNCHERS["direct"], "mistake=starts_over")
    expect(run, 1, "the script started over", "--start-anew")
    assert sorted(files_below(case.folder / "out")) == before
