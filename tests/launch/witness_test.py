"""Restarted workers that differ from their witness, workers that are stuck, and `--check`."""

import signal

import pytest
from harness import HANG_SECONDS, wait_until
from launching import SCRIPTS, launch, sha_of, start, undisturbed_sha

pytestmark = pytest.mark.forks("torch")

SCRIPT = SCRIPTS / "hidden_state.py"
KILL = ["kill:replica=1,step=3"]


@pytest.mark.slow
def test_a_resume_that_loses_state_is_refused_until_the_user_insists(case):
    command = [SCRIPTS / "hidden_state.py", "update"]
    stopped = launch(case, "run", command, options=["--steps=4"])
    assert stopped.summary()["steps"] == len(stopped.lines("metrics.jsonl")) == 4
    assert (case.folder / "steps.log").read_text().split() == ["1", "2", "3", "4"]
    text = launch(case, "run", command, status=1).text()
    assert "step 5 differs in the tensors of average from" in text, text
    assert "give --accept-changes" in text, text
    resumed = launch(case, "run", command, options=["--accept-changes"])
    assert sha_of(resumed) and "Training goes on" in resumed.text(), resumed.text()


@pytest.mark.soak
@pytest.mark.parametrize("replicas, killed", [(2, 1), (3, 0)])
def test_only_the_replacement_repeats_a_microbatch_for_its_witness(case, replicas, killed):
    (case.folder / "a.py").write_text("""
import os, torch, teson
job, weight = teson.join(), torch.ones((), requires_grad=True)
job.keep(weight=weight)
def train(item):
    with open("passes", "a") as file:
        print(step, item, os.getpid(), file=file)
    (weight * item).backward()
for step in job.steps(range(1, 13)):
    job.accumulate(train, [1, 2, 3])
    weight.grad = None
""")
    kill = [f"kill:replica={killed},step=5"]
    sets = [f"cluster.min_replicas={replicas}"]
    run = launch(case, "run", ["a.py"], replicas=replicas, inject=kill, sets=sets)
    assert "is back" in run.text(), run.text()
    lines = (case.folder / "passes").read_text().splitlines()
    passes = [tuple(map(int, line.split())) for line in lines]
    founders = {pid for step, _, pid in passes if step == 1}
    witness = min(step for step, _, pid in passes if pid not in founders)
    in_witness = [(item, pid) for step, item, pid in passes if step == witness]
    assert sorted(item for item, pid in in_witness if pid in founders) == [1, 2, 3]
    assert len(in_witness) == 4


def wait_for(run, part):
    wait_until(lambda: part in run.text(), HANG_SECONDS, run.text)


@pytest.mark.soak
def test_a_resume_names_what_differs_on_another_layout(case):
    """Items are compared before the session's first step, and the gradient after that step."""
    for mode, layout, status in (
        ("items", {"replicas": 2}, 2),
        ("gradient", {"sets": ["cluster.shards=2"]}, 1),
    ):
        launch(case, mode, [SCRIPT, mode], options=["--steps=6"], **layout)
        run = launch(case, mode, [SCRIPT, mode], status=status)
        assert f"step 7 differs in the {mode} from" in run.text(), run.text()
        assert [int(path.name[-4:]) for path in run.folder.glob("checkpoints/inc-*")] == [6]


@pytest.mark.soak
def test_a_periodic_checkpoint_has_a_witness(case):
    sets, kill = ["checkpoint.every=4"], ["kill:replica=0,step=20"]
    run = start(case, "run", [SCRIPT, "gradient"], sets=sets, inject=kill, env={"LINGERS": "1"})
    assert run.wait().status == 1 and "differs in the gradient" in run.text(), run.text()


@pytest.mark.soak
@pytest.mark.parametrize(("factor", "status"), [("now % 1", 0), ("next(hidden())", 1)])
def test_a_clock_excuses_no_difference(case, factor, status):
    (case.folder / "a.py").write_text(f"""
import functools, itertools, time, torch, teson
job, weight = teson.join(), torch.ones((), requires_grad=True)
job.keep(weight=weight)
hidden = functools.lru_cache(itertools.count)
for step in job.steps(range(12)):
    now = job.once(time.time)
    factor = {factor}
    job.accumulate(lambda x: (weight * x * factor).backward(), [1])
    weight.grad = None
    time.sleep(0.2)
""")
    sets, kill = ["checkpoint.every=4"], ["kill:replica=0,step=11"]
    text = launch(case, "run", ["a.py"], sets=sets, inject=kill, status=status).text()
    assert ("differs in the gradient" in text) == bool(status), text


@pytest.mark.soak
def test_the_survivor_goes_on_without_an_edited_replacement(case):
    script = case.folder / "train.py"
    script.write_text(SCRIPT.read_text())
    command, kill = ["train.py", "none"], ["kill:replica=1,step=20"]
    expected = sha_of(launch(case, "one", command))
    run = start(case, "run", command, replicas=2, inject=kill, env={"LINGERS": "1"})
    run.wait_step(1)
    script.write_text(SCRIPT.read_text().replace("SCALE = 1.0", "SCALE = 2.0"))
    wait_for(run, "a replacement cannot join")
    wait_until(lambda: list(run.folder.glob("checkpoints/inc-*")), HANG_SECONDS, run.text)
    (case.folder / "end").touch()
    assert sha_of(run.wait()) == expected and "is back" not in run.text(), run.text()
    assert "leader in the gradient" in run.text() and "note: train.py changed" in run.text()


@pytest.mark.soak
def test_too_few_survivors_save_before_the_run_fails(case):
    sets = ["cluster.min_replicas=2", "cluster.shards=2", "checkpoint.interval=off"]
    run = launch(case, "run", [SCRIPT, "update"], replicas=2, sets=sets, inject=KILL, status=1)
    assert "differs from the leader in the tensors of average" in run.text(), run.text()
    saved = [int(path.name[-4:]) for path in run.folder.glob("checkpoints/inc-*")]
    assert saved == [run.summary()["steps"]], run.text()


@pytest.mark.soak
@pytest.mark.cold
@pytest.mark.waits
def test_a_worker_that_waits_for_a_stuck_child_is_named_and_replaced(case):
    sets = ["cluster.heartbeat_ms=50", "cluster.min_replicas=2"]
    run = launch(case, "run", [SCRIPT, "sleeps"], replicas=2, sets=sets)
    assert "has kept the others waiting" in run.text() and "hangs" in run.text(), run.text()
    assert any("in get_stuck" in log.read_text() for log in run.folder.rglob("*.log"))
    assert sha_of(run) == undisturbed_sha(case, [SCRIPT, "none"])


@pytest.mark.soak
def test_a_stop_saves_although_a_worker_spins(case):
    run = start(case, "run", [SCRIPT, "spins"], replicas=2, sets=["cluster.grace_seconds=30"])
    run.wait_step(4)
    run.process.send_signal(signal.SIGTERM)
    assert "it holds up the stop" in run.wait().text(), run.text()
    assert list(run.folder.glob("checkpoints/inc-*0005")), run.text()


@pytest.mark.soak
def test_the_check_crosses_an_epoch(case):
    text = launch(case, "run", [SCRIPT, "epoch"], options=["--check"], status=2).text()
    assert "check failed" in text and "step 5 differs in the items" in text, text


@pytest.mark.soak
@pytest.mark.forks("transformers")
def test_the_check_of_a_trainer_rejoins_and_leaves_no_output(case):
    command = [SCRIPTS / "classifier.py", "out"]
    text = launch(case, "run", command, replicas=2, options=["--check"]).text()
    assert "nor has a live rejoin" in text and "replica 1 is back" in text, text
    assert "eval_loss" in text and "not checked" not in text and "differs" not in text, text
    assert not list(case.folder.rglob("checkpoint-*"))
    assert "plain python has the same gradient norms up to step 8" in text, text


@pytest.mark.soak
@pytest.mark.forks("transformers")
def test_plain_python_gets_the_checks_batch_and_random_numbers(case):
    command = [SCRIPTS / "classifier.py", "out", "random"]
    options = ["--check", "--steps=4"]
    run = launch(case, "run", command, replicas=2, options=options, env={"ACCUMULATION": "1"})
    assert "plain python has the same gradient norms up to step 4" in run.text(), run.text()


@pytest.mark.soak
@pytest.mark.parametrize(
    "line, verdict",
    [
        ("scale = torch.rand(())", "has the same gradient norms up to step 4"),
        ("scale = 1 + (is_plain and n == 2)", "DIFFERS in step 3: its gradient norm is 8, not 6"),
        ("scale = 1 / (not is_plain)", "was not compared"),
    ],
    ids=["same", "differs", "fails"],
)
def test_the_check_compares_with_plain_python(case, line, verdict):
    (case.folder / "a.py").write_text(f"""
import torch, teson
job, weight = teson.join(), torch.ones((), requires_grad=True)
job.keep(weight=weight)
is_plain = not torch.are_deterministic_algorithms_enabled()
for n in job.steps(range(4)):
    {line}
    job.accumulate(lambda x: (weight * x).backward(), [scale, scale])
""")
    status = 2 * verdict.startswith("DIFFERS")
    text = launch(case, "run", ["a.py"], options=["--check"], status=status).text()
    assert f"plain python {verdict}" in text, text
    assert ("check failed: the restart has changed no bit, but" in text) == bool(status), text


@pytest.mark.soak
def test_the_check_does_not_blame_a_restart_for_another_difference(case):
    (case.folder / "a.py").write_text("""
import torch, teson
job, weight = teson.join(), torch.ones((), requires_grad=True)
job.keep(weight=weight)
def backward(x):
    (weight * x * teson.join()._runner.workers.count).backward()
for n in job.steps(range(4)):
    job.accumulate(backward, [1, 1])
    weight.grad = None
""")
    text = launch(case, "run", ["a.py"], replicas=2, options=["--check"], status=2).text()
    assert "check failed: before any" in text and "with a restart" not in text, text


@pytest.mark.soak
@pytest.mark.waits
def test_a_worker_that_cannot_reach_the_lighthouse_says_so_and_starts_again(case):
    (case.folder / "a.py").write_text("""
import pathlib, time, torch, teson
socket = pathlib.Path(pathlib.Path("run/sockets").read_text(), "s/lighthouse")
if (hidden := socket.with_name("hidden")).exists():
    hidden.rename(socket)
else:
    while not socket.exists():
        time.sleep(0.01)
    socket.rename(hidden)
job, weight = teson.join(), torch.ones((), requires_grad=True)
job.keep(weight=weight)
for n in job.steps(range(2)):
    job.accumulate(lambda x: (weight * x).backward(), [n])
""")
    run = launch(case, "run", ["a.py"])
    assert len(run.summary()["failures"]) == 1 and sha_of(run), run.text()
    assert "cannot reach the lighthouse at unix:" in run.text(), run.text()
