"""Timed checkpoints, and going back to one with other settings."""

import math
import shutil
import signal

import pytest
from checkpoint_file import newest
from harness import APART, ENDLESS, wait_until

pytestmark = pytest.mark.cpu_torch

# A constant rate of 0.003 after the warm-up, and a checkpoint after each session.
SETS = [
    "optimizer.min_ratio=1",
    "optimizer.warmup_steps=2",
    "checkpoint.every=0",
    "cluster.replicas=1",
]
LOWER = "optimizer.learning_rate=0.001"


def train(case, steps, *sets, rewind=None, **options):
    words = [] if rewind is None else ["--rewind", str(rewind)]
    return case.train(sets=[*SETS, f"train.steps={steps}", *sets], arguments=words, **options)


def samples(run):
    return [[lane["sample_hash"] for lane in line["lanes"]] for line in run.lines("ledger.jsonl")]


def events(run, kind):
    return [line for line in run.lines("events.jsonl") if line["kind"] == kind]


def assert_rates(run, first, expected):
    found = [line["learning_rate"] for line in run.lines("metrics.jsonl")[first - 1 :]]
    assert len(found) == len(expected) and all(map(math.isclose, found, expected)), found


def test_a_run_continues_with_another_rate_at_the_right_batch(case):
    whole = samples(train(case, 8, name="whole"))
    train(case, 4)
    assert "--accept-changes" in train(case, 8, LOWER, status=2).text()
    run = train(case, 8, LOWER, "optimizer.cooldown_steps=3", rewind="latest")
    assert samples(run) == whole
    assert_rates(run, 4, [0.003, 0.001, 0.00075, 0.0005, 0.00025])
    (event,) = events(run, "rewound")
    assert event["step"] == 4 and "learning_rate from 0.003 to 0.001" in event["cause"], event
    assert event["cause"] in (run.folder / "report.html").read_text()
    later = train(case, 9, LOWER, "optimizer.cooldown_steps=3", rewind=4)
    assert_rates(later, 4, [0.003, 0.001, 0.001, 0.00075, 0.0005, 0.00025])


def test_a_branch_equals_a_run_that_accepts_the_change_and_leaves_its_origin_alone(case):
    def files(folder):
        return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}

    first = train(case, 4).folder
    before = files(first)
    sets = [*SETS, "train.steps=8", LOWER]
    origin = ["--start-from", f"{first}:4"]
    refused = case.train("branch", sets=[*sets, "train.seed=2"], arguments=origin, status=2)
    assert "train.seed cannot change" in refused.text()
    branch = case.train("branch", sets=sets, arguments=origin)
    assert_rates(branch, 4, [0.003] + [0.001] * 4)
    assert "has done its 8 steps" in case.train("branch", sets=sets, arguments=origin).text()
    assert files(first) == before

    changed = case.train(sets=sets, arguments=["--accept-changes"])
    assert changed.summary()["weights_sha256"] == branch.summary()["weights_sha256"]
    assert samples(changed) == samples(branch)


@pytest.mark.slow
def test_skipping_by_rewind_equals_a_run_that_skipped_from_the_start(case):
    skip = "data.skip_batches=5-7"
    expected = train(case, 8, skip, name="planned").summary()["weights_sha256"]
    train(case, 4)
    whole = samples(train(case, 11))
    run = train(case, 8, skip, "cluster.shards=2", rewind=4, inject=["kill:replica=0,step=5"])
    summary = run.summary()
    assert (summary["weights_sha256"], summary["steps_lost"]) == (expected, 0), summary
    assert samples(run) == whole[:4] + whole[7:]
    assert [line.get("batch") for line in run.lines("metrics.jsonl")] == [None] * 4 + [8, 9, 10, 11]
    assert len(run.lines("before-rewind-1/metrics.jsonl")) == 11
    assert newest(run.folder / "checkpoints/before-rewind-1")[0]["step"] == 11
    shutil.copytree(run.folder / "before-rewind-1", case.folder / "undone")
    shutil.copytree(run.folder / "checkpoints/before-rewind-1", case.folder / "undone/checkpoints")
    assert "resumed from step 11" in train(case, 12, name="undone").text()


def test_the_same_command_only_resumes_and_another_goes_back_again(case):
    train(case, 4)
    train(case, 6, LOWER, "checkpoint.keep=1", rewind=4)
    assert "resumed from step 6" in train(case, 7, LOWER, rewind=4).text()
    run = train(case, 6, "optimizer.learning_rate=0.002", rewind=4)
    assert_rates(run, 4, [0.003, 0.002, 0.002])
    assert len(events(run, "rewound")) == 2


def test_a_rewind_that_broke_off_is_completed(case):
    train(case, 4)
    folder = train(case, 6).folder
    shutil.copytree(folder, case.folder / "copy")
    expected = train(case, 6, LOWER, rewind=4, name="copy").summary()["weights_sha256"]
    obstacle = folder / "checkpoints/before-rewind-1" / max(folder.glob("checkpoints/inc-*")).name
    (obstacle / "taken").mkdir(parents=True)
    broken = case.start(sets=[*SETS, "train.steps=6", LOWER], arguments=["--rewind", "4"]).wait()
    assert broken.status != 0 and obstacle.name in broken.text(), broken.text()
    shutil.rmtree(obstacle)
    assert "finish it with --rewind 4" in train(case, 6, status=2).text()
    assert train(case, 6, LOWER, rewind=4).summary()["weights_sha256"] == expected


def test_a_refused_rewind_changes_nothing(case):
    assert "holds no run" in train(case, 6, rewind=4, status=2).text()
    folder = train(case, 4).folder

    def state():
        records = [path.read_bytes() for path in sorted(folder.glob("*.json*"))]
        return records, sorted(folder.glob("checkpoints/*"))

    before = state()
    for setting, rewind, words in (
        (LOWER, 3, "choose among the steps 4"),
        (LOWER, "4x", "a checkpoint's step or latest"),
        ("train.steps=3", 4, "nothing is left to train"),
        ("train.seed=2", 4, "train.seed"),
        ("optimizer.method=sgd", 4, "optimizer.method"),
        ("optimizer.groups=* method=sgd", 4, "cannot change a parameter's method"),
        ("data.skip_batches=4-5", 4, "within the first 4 batches"),
    ):
        said = train(case, 6, setting, rewind=rewind, status=2).text()
        assert words in said and state() == before, said
    assert "has done its 4 steps" in train(case, 4).text()


def test_timed_checkpoints_outlive_the_loss_of_every_process(case):
    sets = ["train.steps=1000000", "checkpoint.every=0", "checkpoint.interval=200ms"]
    run = case.start(sets=sets)
    wait_until(lambda: len(events(run, "checkpoint")) >= 2, 120, run.text)
    run.signal_all(signal.SIGKILL)
    wait_until(lambda: not run.processes(), 60, run.text)
    run.wait()
    saved = newest(run.folder / "checkpoints")[0]["step"]
    again = case.train(sets=[*sets, f"train.steps={saved + 1}"])
    assert f"resumed from step {saved} " in again.text(), again.text()


@pytest.mark.slow
def test_a_checkpoint_of_the_live_state_resumes_with_the_same_bits(case):
    sets = [*ENDLESS, "checkpoint.every=0", "checkpoint.interval=auto"]
    sharded = ["cluster.replicas=1", "cluster.shards=2", "cluster.share=weights"]
    for mesh, prefix in (([], []), (sharded, []), (sharded, APART)):
        saved = len(events(case.runs[-1], "checkpoint")) if case.runs else 0
        run = case.start(sets=sets + mesh, prefix=prefix)
        run.wait_step(run.step() + 3)
        run.process.send_signal(signal.SIGUSR1)
        wait_until(lambda r=run, n=saved: len(events(r, "checkpoint")) > n, 120, run.text)
        run.signal_all(signal.SIGKILL)
        wait_until(lambda r=run: not r.processes(), 60, run.text)
        run.wait()
    step = newest(run.folder / "checkpoints")[0]["step"]
    again = case.train(sets=[*sets, f"train.steps={step + 10}"])
    assert f"resumed from step {step} " in again.text(), again.text()
    case.assert_same_bits(again, [])


@pytest.mark.slow
def test_a_failure_in_the_first_step_is_after_the_checkpoints_step(case):
    train(case, 5, "checkpoint.every=3")
    for rewind, step in ((3, 3), (None, 5)):
        run = train(case, step + 2, rewind=rewind, inject=[f"kill:replica=0,step={step + 1}"])
        assert [failure["step"] for failure in run.summary()["failures"]] == [step], run.text()
        assert events(run, "failure")[-1]["step"] == step
        assert f"failed after step {step}:" in run.text(), run.text()
