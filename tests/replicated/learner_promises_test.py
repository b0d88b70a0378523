"""Each promise of docs/guides/replicated_actors.md, once, with real processes and in few jobs."""

import collections
import copy
import logging
import os
import pathlib
import queue
import signal
import time
import uuid

import pytest
import torch
from actor_programs import finish, start
from harness import HANG_SECONDS, TESON, wait_until
from learners import (
    Learner,
    batches,
    call,
    error_of,
    events,
    job_processes,
    kill_job,
    lines,
    plain_weights,
    wait_for_events,
)
from released_runs import run

import teson
from teson.actor import ActorError, SupervisionError, endpoint
from teson.replicated import log_metrics, pull_weights, rewind, save_checkpoint

pytestmark = [pytest.mark.slow, pytest.mark.forks("torch")]


class Researcher(Learner):
    def __init__(self, reward="exact", has_reference=False):
        super().__init__()
        self.average = copy.deepcopy(self.model).requires_grad_(False)
        if has_reference:
            self.reference = copy.deepcopy(self.model).requires_grad_(False)
        self.reward = reward
        self.open, self.by_prompt = {}, collections.defaultdict(list)
        self.waiting = set(range(0, 800, 37))
        self.rollouts = queue.Queue()
        self.totals = torch.zeros(3)
        self.logger = None
        started = self.job.once(time.time_ns)
        self.get_start = lambda: started
        self.large = [{"text": f"{n:4096}", "visits": 0} for n in range(5000)]

    @endpoint
    def begin(self, name):
        self.logger = self.logger or logging.getLogger("researcher")
        prompt = self.waiting.pop()
        self.waiting.add(prompt + 1000)
        self.open[name] = {"turns": [], "total": self.totals[len(self.open) :][:1]}
        self.by_prompt[prompt].append(self.open[name])
        self.rollouts.put(name)
        return prompt

    @endpoint
    def turn(self, name):
        self.open[name]["turns"].append(name)
        self.open[name]["total"] += 1
        turns = {key: [each["turns"] for each in held] for key, held in self.by_prompt.items()}
        return turns, self.totals.tolist(), list(self.rollouts.queue), self.reward

    @endpoint
    def train(self, seed, until=None):
        self.wait_for(until)
        self.update(batches(seed))
        log_metrics(reward=seed / 10)
        self.take_average()

    def wait_for(self, path):
        while path and not self.job.once(pathlib.Path(path).exists):
            time.sleep(0.05)

    @endpoint(read_only=True)
    def evaluate(self, until=None):
        self.wait_for(until)
        return self.get_start()

    @endpoint
    def forward_backward(self, items):
        self.job.accumulate(self.backward, items)

    @endpoint
    def optim_step(self):
        self.optimizer.step()
        self.optimizer.zero_grad()

    @endpoint
    def take_average(self):
        for average, weight in zip(self.average.parameters(), self.model.parameters()):
            average.data.copy_(weight.detach())

    @endpoint
    def write(self, path):
        with open(path, "a") as file:
            print("line", file=file)

    @endpoint
    def issue(self):
        self.log.append(uuid.uuid4().hex)
        return self.log[-1]

    @endpoint(read_only=True)
    def visit(self):
        self.large[3001]["visits"] += 1


def pulled(learner, name="model"):
    weights = {}
    return pull_weights(learner, name, into=weights.update), weights


def assert_pulls(learner, *seeds, name="model"):
    version, weights = pulled(learner, name)
    assert version == len(seeds)
    torch.testing.assert_close(weights, dict(plain_weights(*seeds)))


def logged(folder):
    return [(x["step"], x["metrics"]["reward"]) for x in lines(folder, "logged/metrics.jsonl")]


def test_answered_calls_survive_errors_kills_and_another_mesh(case, spawn, faults):
    folder = case.folder / "run"
    plain = Researcher()
    learner = spawn(Researcher, replicas=2, sets=["cluster.min_replicas=1"])
    assert call(learner.begin, "a") == plain.begin("a")
    call(learner.train, 1)
    call(learner.write, str(case.folder / "log"))
    stamp = call(learner.stamp)

    assert type(error_of(learner.fail).exception) is KeyError
    assert "sample 2 is bad" in str(error_of(learner.update, [*batches(9, 2), 2]))
    assert "arguments[0] (function)" in str(error_of(learner.note, lambda: 0))
    assert call(learner.untidy_evaluation) != call(learner.untidy_evaluation)
    assert call(learner.state)["log"] == [stamp] and call(learner.is_training)

    os.kill(job_processes(case)[1][0], signal.SIGKILL)
    assert call(learner.begin, "b") == plain.begin("b")
    wait_for_events(folder, "rejoin", 1)
    call(learner.train, 2)
    assert not events(folder, "resumed")
    assert "workers" in run(case, TESON.absolute(), "ps", folder).stdout

    kill_job(case)
    assert call(learner.turn, "a") == plain.turn("a")
    learner.stop().get()
    learner = spawn(Researcher, shards=2)
    assert call(learner.turn, "b") == plain.turn("b")
    assert call(learner.begin, "c") == plain.begin("c")
    assert call(learner.state)["log"] == [stamp]
    call(learner.train, 3)
    assert_pulls(learner, 1, 2, 3)
    assert_pulls(learner, 1, 2, 3, name="average")
    with pytest.raises(ValueError, match="skip_frozen cannot be combined with checkpoint_names"):
        pull_weights(learner, "model", into=dict, skip_frozen=True, checkpoint_names=True)
    assert logged(folder) == [(1, 0.1), (2, 0.2), (3, 0.3)] and faults.empty()
    assert (case.folder / "log").read_text() == "line\n"


def test_a_refused_call_has_no_effect_and_a_replay_is_held_to_its_answers(case, spawn, faults):
    learner = spawn(Researcher)
    call(learner.note, 1)
    call(learner.write, str(case.folder / "log"))
    assert "`self.callback`, which cannot be saved" in str(error_of(learner.keep_function))
    for _ in range(2):
        call(learner.state)
    assert "`self.large`, which cannot be undone" in str(error_of(learner.visit))
    assert call(learner.state)["log"] == [1] and faults.empty()
    assert (case.folder / "log").read_text() == "line\n"

    call(learner.issue)
    kill_job(case)
    with pytest.raises((ActorError, SupervisionError), match=r"\(issue\) has given another answer"):
        call(learner.state)


def test_a_pull_does_not_wait_for_an_update(case, spawn):
    learner = spawn(Researcher)
    assert_pulls(learner)
    call(learner.train, 1)
    gate = case.folder / "gate"
    update = learner.train.call_one(2, until=str(gate))
    assert_pulls(learner, 1)
    gate.touch()
    update.get(HANG_SECONDS)
    assert_pulls(learner, 1, 2)

    # Neither does a pull that comes while the job restarts.
    gate.unlink()
    _, workers = job_processes(case)
    kill_job(case)
    wait_until(lambda: not set(workers) & set(job_processes(case)[1]), HANG_SECONDS, workers.copy)
    update = learner.train.call_one(3, until=str(gate))
    assert_pulls(learner, 1, 2)
    gate.touch()
    update.get(HANG_SECONDS)

    # Calls that only add gradients are no updates, and a write through `.data` is one.
    assert_pulls(learner, 1, 2, 3, name="average")
    for items in [[torch.zeros(0, 8)]] * 20 + [batches(4)]:
        call(learner.forward_backward, items)
    gate.unlink()
    evaluation = learner.evaluate.call_one(until=str(gate))
    assert_pulls(learner, 1, 2, 3)
    gate.touch()
    evaluation.get(HANG_SECONDS)
    call(learner.optim_step)
    call(learner.take_average)
    for name in "model", "average":
        assert_pulls(learner, 1, 2, 3, 4, name=name)


def test_a_run_branches_rewinds_and_takes_edits(case, spawn, faults):
    folder = case.folder / "run"
    learner = spawn(Researcher)
    call(learner.begin, "a")
    learner.train.call_one(1)
    good = save_checkpoint(learner, "good")
    started = call(learner.evaluate)
    call(learner.train, 2)
    with pytest.raises(RuntimeError, match="wait for its stop"):
        rewind(folder, "good")
    learner.stop().get()

    model = Learner(seed=5).model
    teson.load(good, model, attribute="model")
    torch.testing.assert_close(model.state_dict(), plain_weights(1))

    edited = {"reward": "verify", "has_reference": True, "options": ["--accept-changes"]}
    branch = spawn(Researcher, run_dir=case.folder / "branch", start_from=good, **edited)
    call(branch.train, 3)
    assert_pulls(branch, 1, 3)
    assert_pulls(branch, name="reference")
    assert call(branch.turn, "a")[2:] == (["a"], "verify")
    branch.stop().get()
    assert "ledger" not in (case.folder / "branch/events.jsonl").read_text()

    rewind(folder, "good")
    learner = spawn(Researcher)
    call(learner.train, 4)
    assert_pulls(learner, 1, 4)
    assert call(learner.evaluate) == started
    assert logged(folder) == [(1, 0.1), (2, 0.4)] and faults.empty()
    with pytest.raises(RuntimeError, match="only in an endpoint"):
        log_metrics(reward=1)
    learner.stop().get()
    assert_tools_count_updates(case, spawn)


def assert_tools_count_updates(case, spawn):
    """`run` has saved and rewound between its two updates, and `plain` has not."""
    plain = spawn(Researcher, run_dir=case.folder / "plain")
    call(plain.train, 1)
    call(plain.train, 4)
    plain.stop().get()
    program = TESON.absolute()
    assert "No difference in the 2 steps" in run(case, program, "diff", "run", "plain").stdout
    assert "cannot be replayed" in run(case, program, "replay", "run", "--step=1", status=2).stderr
    run(case, program, "report", "run", "plain")
    page = (case.folder / "report.html").read_text()
    assert '"name":"run"' in page and page.count('"loss":{"steps":[1,2]') == 2
    assert '"rewinds":[{"step":1,' in page
    run(case, program, "report", "branch")
    assert '"origins":[{"step":1,' in (case.folder / "branch/report.html").read_text()


HANGING = """
import pathlib, threading
from teson.actor import Actor, endpoint, this_host

class Grader(Actor):
    def __init__(self):
        self.graded = []

    @endpoint
    def grade(self, answer):
        if answer == "bad":
            pathlib.Path("hangs").touch()
            threading.Event().wait()
        self.graded.append(answer)
        return self.graded

if __name__ == "__main__":
    options = ["--set=train.device=cpu", "--set=cluster.heartbeat_ms=1000"]
    options.append("--set=cluster.grace_seconds=1")
    grader = this_host().spawn_replicated("grader", Grader, run_dir="run", options=options)
    print(grader.grade.call_one("good").get(), flush=True)
    if not pathlib.Path("hangs").exists():
        grader.grade.call_one("bad").get()
"""


def test_a_dead_program_is_restarted_and_its_hanging_call_is_left_out(case):
    (case.folder / "program.py").write_text(HANGING)
    program = start(case, "--max-restarts=1", "program.py")
    wait_until((case.folder / "hangs").exists, HANG_SECONDS, program.text)
    children = pathlib.Path(f"/proc/{program.process.pid}/task/{program.process.pid}/children")
    os.kill(int(children.read_text().split()[0]), signal.SIGKILL)
    text = finish(case, program, seconds=HANG_SECONDS)
    assert "['good', 'good']" in text and "without an answer to call 2 (grade)" in text, text


DEBUGGED = """
import sys, torch, teson
from teson.actor import Actor, ActorError, endpoint, this_host

class Counter(Actor):
    def __init__(self):
        self.job = teson.join()
        self.model = torch.nn.Linear(1, 1, bias=False)
        torch.nn.init.zeros_(self.model.weight)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=1)

    @endpoint
    def update(self, key):
        inputs = torch.ones(1, 1)
        self.job.accumulate(lambda x: (self.model(x) * {"up": -1}[key]).backward(), inputs)
        self.optimizer.step()
        self.optimizer.zero_grad()
        return self.model.weight.item()

if __name__ == "__main__":
    options = ["--set=train.device=cpu", "--set=cluster.heartbeat_ms=1000", *sys.argv[1:]]
    counter = this_host().spawn_replicated("counter", Counter, run_dir="run", options=options)
    print("weight", counter.update.call_one("up").get(), flush=True)
    try:
        counter.update.call_one("sideways").get()
    except ActorError:
        print("weight", counter.update.call_one("up").get(), flush=True)
    counter.stop().get()
"""


def test_a_learner_is_debugged_from_its_checkpoint_and_its_run_stays_as_it_is(case):
    def files():
        return {x: x.read_bytes() for x in (case.folder / "run").rglob("*") if x.is_file()}

    (case.folder / "program.py").write_text(DEBUGGED)
    assert "weight 2.0" in finish(case, start(case, "program.py"))
    before = files()
    typing = ["sh", "-c", 'printf "p self.model.weight.item()\\nc\\n" | "$@"', "sh"]
    text = finish(case, start(case, "program.py", "--debug", prefix=typing))
    assert "weight 3.0" in text and "(Pdb) 3.0" in text and "weight 4.0" in text, text
    assert files() == before
