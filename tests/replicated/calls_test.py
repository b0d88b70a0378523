"""A replicated actor's calls take effect once, and its errors are those of any actor."""

import os
import shutil
import signal
import sys
import time

import pytest
import torch
from actor_programs import processes, start
from harness import HANG_SECONDS, wait_until
from learners import (
    BadSample,
    Learner,
    Prompts,
    Replay,
    Sample,
    batches,
    call,
    checkpoints,
    error_of,
    events,
    hash_of,
    job_processes,
    kill_job,
    lines,
    plain_weights,
    wait_for_events,
)

from teson.actor import Actor, ActorError, SupervisionError, endpoint, this_proc

pytestmark = [pytest.mark.soak, pytest.mark.forks("torch")]

MESHES = [(1, 1), (2, 1), (1, 2), (2, 2)]


@pytest.mark.parametrize(("replicas", "shards"), MESHES)
def test_errors_reach_the_caller_and_leave_no_part_of_a_step(case, spawn, replicas, shards):
    learner = spawn(Learner, replicas=replicas, shards=shards)
    call(learner.update, batches(1))

    error = error_of(learner.fail)
    assert type(error.exception) is KeyError and error.exception.args == ("no such prompt",)
    assert 'raise KeyError("no such prompt")' in str(error) and str(error).count("Traceback") == 1
    assert type(error_of(learner.fail, ends=True).exception) is StopIteration
    for index in range(4):
        items = batches(2)
        items[index] = index
        error = error_of(learner.update, items)
        assert f"sample {index} is bad" in str(error) and "in backward" in str(error)
        assert type(error.exception) in (BadSample, ValueError)
    assert "after the step" in str(error_of(learner.update, batches(2), fails_after_step=True))
    assert "arguments[0]['f'] (function)" in str(error_of(learner.note, {"f": lambda: 0}))
    assert "read-only" in str(error_of(learner.update_in_read))

    call(learner.update, batches(3))
    torch.testing.assert_close(call(learner.weights), plain_weights(1, 3))
    # The microbatches of the failed steps do not count, but those of the completed step do.
    assert call(learner.state)["microbatches"] == 12
    assert not events(case.folder / "run", "failure")


def test_the_class_also_runs_in_plain_python():
    learner = Learner()
    for seed in (1, 3):
        learner.update(batches(seed))
    torch.testing.assert_close(learner.weights(), plain_weights(1, 3))

    with pytest.raises(ArithmeticError):
        learner.update(batches(4), fails_after_step=True)
    gradient = learner.model[0].weight.grad.clone()
    with pytest.raises(ValueError, match="sample 2 is bad"):
        learner.update([*batches(5, 2), 2])
    assert torch.equal(learner.model[0].weight.grad, gradient)


@pytest.mark.parametrize(("replicas", "shards"), [(2, 1), (1, 2)])
def test_a_read_changes_no_later_result(case, spawn, replicas, shards):
    def results(name, reads):
        learner = spawn(Learner, run_dir=case.folder / name, replicas=replicas, shards=shards)
        found = []
        for seed in range(2):
            evaluations = [call(learner.untidy_evaluation) for _ in range(reads)]
            assert len(set(map(repr, evaluations))) == reads  # as with an ordinary actor
            assert all(len(values) == 8 for values, _ in evaluations)
            found += call(learner.update, batches(seed)), call(learner.draw)
        found += call(learner.state), call(learner.is_training), call(learner.untidy_evaluation)
        learner.stop().get()
        return found

    undisturbed = results("without", 0)
    assert undisturbed[-3]["reads"] == 0 and undisturbed[-2] is True
    assert results("with", 3) == undisturbed


@pytest.mark.parametrize(("replicas", "shards"), [(2, 1), (1, 2)])
def test_every_read_is_undone_at_any_depth_and_keeps_its_result(case, spawn, replicas, shards):
    learner = spawn(Replay, replicas=replicas, shards=shards)
    call(learner.write, "self.job.accumulate(self.backward, batches(0))")
    before = call(learner.contents)
    for _ in range(3):
        assert call(learner.contents) == before
        assert call(learner.contents, "self.buffer[90]['priority'] += 1") != before
        assert call(learner.contents) == before
    for statements in (
        "self.pending.pop('a')",
        "self.recent.move_to_end('a')",
        "self.log[0] = 5; self.job.map(abs, [1, 2]); self.log.append(6)",
        "self.totals += 1",
        "self.scores[1500] = 1",
        "self.optimizer.zero_grad()",
    ):
        assert call(learner.contents, statements) != before
        assert call(learner.contents) == before, statements
    assert call(learner.read, "self.log.append(7); self.totals += 2")[0] == [0, 7]
    assert call(learner.read, "self.totals += 2")[1].tolist() == [2]
    assert not events(case.folder / "run", "failure")


def test_a_read_is_refused_if_any_of_its_writes_cannot_be_undone(spawn, faults):
    learner = spawn(Replay)
    call(learner.write, "self.job.accumulate(self.backward, batches(0))")
    before = call(learner.contents)
    for name, statements in {
        "self.archive": "self.archive[1500].weight = 2",
        "self.frames": "self.frames[1001] = 1",
        "bias.grad": "self.backward(batches(0)[0])",
        "2.bias": "self.model[2].bias.data += 1",
    }.items():
        for _ in range(2):  # These reads must not make the later ones less careful.
            assert call(learner.contents) == before
        error = str(error_of(learner.contents, statements))
        assert f"{name}`" in error and "cannot be undone" in error
    assert call(learner.contents) == before and faults.empty()


def test_a_change_deep_in_a_long_list_of_objects_is_saved(case, spawn):
    learner = spawn(Replay)
    call(learner.write, "self.archive[1500].weight = 2")
    learner.stop().get()
    shutil.rmtree(case.folder / "run/journal")
    assert call(spawn(Replay).contents)["archive"] == 2001


@pytest.mark.parametrize("replicas", [1, 2])
def test_an_error_that_leaves_a_doubtful_state_costs_one_restart(case, spawn, faults, replicas):
    learner = spawn(Replay, replicas=replicas)
    call(learner.write, "self.job.accumulate(self.backward, batches(0))")
    before = call(learner.contents)
    for statements in (
        "self.buffer[90]['priority'] += 1; raise TimeoutError('a slow disk')",
        "self.archive[1500].weight = 2; raise MemoryError",
        "self.optimizer.zero_grad(); raise torch.OutOfMemoryError",
        "self.break_optimizer()",
        "self.update(batches(1), fails_after_step=True)",  # `.grad` has an earlier step's sum.
    ):
        starts = len(events(case.folder / "run", "started"))
        assert "has had no effect" in str(error_of(learner.write, statements))
        assert call(learner.contents) == before
        assert len(events(case.folder / "run", "started")) == starts + 1
    assert faults.empty()


@pytest.mark.parametrize("has_checkpoint", [False, True])
def test_attributes_and_clocks_and_passing_errors_survive_the_job(case, spawn, has_checkpoint):
    learner = spawn(Learner, replicas=2)
    inputs = case.folder / "inputs.json"
    call(learner.hold, Sample(torch.ones(3), 0.5))
    stamp = call(learner.stamp)
    error = error_of(learner.update, [*batches(5, 3), str(inputs)])
    assert type(error.exception) is FileNotFoundError and "inputs.json" in str(error.exception)
    inputs.write_text(str([[1.0] * 8]))  # A replay would now get through that step.
    call(learner.update, batches(1))
    if has_checkpoint:
        os.kill(job_processes(case)[0][0], signal.SIGUSR1)
        wait_until(lambda: checkpoints(case.folder / "run"), 30, lambda: "no checkpoint")
    call(learner.hold, Sample(torch.ones(2)))
    before = hash_of(call(learner.weights))

    kill_job(case)
    call(learner.hold, Sample(torch.ones(1)))
    held = [(3, 0.5), (2, 1), (1, 1)]
    expected = dict(log=[stamp], held=held, total=100 + 101 + 102, microbatches=4, reads=0)
    assert call(learner.state) == expected
    assert hash_of(call(learner.weights)) == before
    torch.testing.assert_close(call(learner.weights), plain_weights(1))


@pytest.mark.parametrize(
    ("name", "words"),
    [
        ("keep_function", "`self.callback`, which cannot be saved"),
        ("keep_lock", "`self.log`, which cannot be saved"),
        ("overwrite", "which cannot be undone"),
        ("merge_quietly", "which cannot be undone"),
        ("break_optimizer", "RuntimeError"),
        ("crash", "SIGSEGV"),
        ("leave", "cannot exit"),
    ],
)
def test_a_call_that_ends_the_job_has_no_effect(case, spawn, faults, name, words):
    learner = spawn(Learner, replicas=2, sets=["cluster.min_replicas=2"])
    call(learner.note, 1)
    call(learner.update, batches(1))
    failing = getattr(learner, name).call_one()
    later = learner.note.call_one(2)
    with pytest.raises(ActorError, match="has had no effect") as caught:
        failing.get(HANG_SECONDS)
    assert words in str(caught.value)
    assert later.get(HANG_SECONDS) == 2
    kill_job(case)
    assert call(learner.state)["log"] == [1, 2]
    torch.testing.assert_close(call(learner.weights), plain_weights(1))
    assert faults.empty()


def test_attributes_survive_two_resumes_and_leave_secrets_out(case, spawn):
    os.environ["TEST_API_KEY"] = "the-first-secret-key"
    learner = spawn(Learner)
    call(learner.group, 3)
    for index in range(7):  # No read may take such a write for its own, and undo it.
        call(learner.prioritize, 90 + index)
        assert call(learner.extras, rounds=3)[2] == index + 1
    learner.stop().get()
    learner = spawn(Learner)
    call(learner.group, 3, Sample(torch.ones(1), 0.5))
    learner.stop().get()

    stored = b"".join(each.read_bytes() for each in case.folder.glob("run/checkpoints/*/*.bin"))
    assert b"priority" in stored and b"the-first-secret-key" not in stored
    os.environ["TEST_API_KEY"] = "the-second-secret-key"
    assert call(spawn(Learner).extras) == ({3: [0.5]}, "defaultdict", 7, "the-second-secret-key")


def test_loaders_go_on_in_any_epoch(case, spawn):
    plain = Prompts()
    expected = [plain.take() for _ in range(20)]
    found = []
    for _ in range(5):
        prompts = spawn(Prompts)
        found += [call(prompts.take) for _ in range(4)]
        prompts.stop().get()
    assert found == expected


def test_the_replay_after_a_failed_audit_repairs_the_weights(case, spawn, faults):
    options = ["--inject=miscompute:replica=1,step=3"]
    sets = ["cluster.audit_cost=0.5", "cluster.min_replicas=3"]
    learner = spawn(Learner, replicas=3, options=options, sets=sets)
    for seed in range(8):
        call(learner.update, batches(seed))
    assert any(each["cause"] != "clean" for each in events(case.folder / "run", "audit"))
    torch.testing.assert_close(call(learner.weights), plain_weights(*range(8)))
    assert faults.empty()


def test_an_exception_on_one_follower_costs_no_call(spawn, faults):
    learner = spawn(Learner, replicas=2, sets=["cluster.min_replicas=2"])
    call(learner.update, batches(1))
    call(learner.diverge)
    call(learner.update, batches(2))
    assert call(learner.state)["log"] == ["on all workers"]
    torch.testing.assert_close(call(learner.weights), plain_weights(1, 2))
    assert faults.empty()


def test_a_call_after_which_the_replicas_differ_has_no_effect(case, spawn, faults):
    learner = spawn(Replay, replicas=2, sets=["cluster.min_replicas=2"])
    assert "the actor's attributes" in str(error_of(learner.write, "self.log.append(os.getpid())"))
    assert call(learner.read, "")[0] == [0] and faults.empty()


def test_a_transient_error_does_not_turn_into_an_effect_in_a_replay(case, spawn):
    learner = spawn(Learner)
    path = case.folder / "note.txt"
    assert type(error_of(learner.note_file, str(path)).exception) is FileNotFoundError
    assert not events(case.folder / "run", "failure")
    assert "has had no effect" in str(error_of(learner.note_file, str(path), first="half done"))
    path.write_text("now it is there")
    call(learner.update, batches(1))
    drawn = call(learner.draw)
    kill_job(case)
    assert call(learner.state)["log"] == []

    undisturbed = spawn(Learner, run_dir=case.folder / "undisturbed")
    call(undisturbed.update, batches(1))
    assert call(undisturbed.draw) == drawn
    assert call(undisturbed.draw) == call(learner.draw)


def test_a_replay_with_other_arguments_fails_the_actor_and_loses_nothing(case, spawn, faults):
    learner = spawn(Learner, 0)
    call(learner.update, batches(1))
    learner.stop().get()
    shutil.rmtree(case.folder / "run/checkpoints")

    with pytest.raises((ActorError, SupervisionError), match="a constructor with other arguments"):
        call(spawn(Learner, 1).state)
    assert "call 1 (update)" in faults.get(timeout=HANG_SECONDS).cause
    wait_until(lambda: job_processes(case) == ([], []), 30, lambda: job_processes(case))
    torch.testing.assert_close(call(spawn(Learner, 0).weights), plain_weights(1))


def test_a_failing_constructor_is_reported_to_the_owner(spawn, faults):
    spawn(Learner, "no seed")
    assert "no seed" in faults.get(timeout=HANG_SECONDS).cause


def test_the_actor_cannot_use_other_actors(spawn):
    class Other(Actor):
        @endpoint
        def greet(self):
            pass

    class Caller(Learner):
        def __init__(self, other):
            super().__init__()
            self.other = other

        @endpoint
        def use(self, spawns):
            return this_proc() if spawns else self.other.greet.call_one().get()

    caller = spawn(Caller, this_proc().spawn("other", Other))
    for spawns in (False, True):
        assert "cannot call or spawn actors" in str(error_of(caller.use, spawns))


def test_an_idle_actor_admits_a_replacement_and_saves(case, spawn):
    run = case.folder / "run"
    learner = spawn(Learner, replicas=2, sets=["cluster.min_replicas=1"])
    call(learner.update, batches(1))
    call(learner.note, "after the last step")
    for rejoins in (1, 2):  # The second kill leaves only the first replacement.
        _, workers = job_processes(case)
        os.kill(workers[0], signal.SIGKILL)
        wait_for_events(run, "rejoin", rejoins)
    assert not events(run, "resumed")
    steps = len(lines(run, "metrics.jsonl"))
    time.sleep(3)
    assert len(lines(run, "metrics.jsonl")) == steps <= 12

    learner.stop().get()
    assert checkpoints(run)
    shutil.rmtree(run / "journal")  # The checkpoint alone must have the last call.
    resumed = spawn(Learner)
    assert call(resumed.state)["log"] == ["after the last step"]
    torch.testing.assert_close(call(resumed.weights), plain_weights(1))


IDLE_PROGRAM = """
import sys, time
from learners import Learner
from teson.actor import this_host

if __name__ == "__main__":
    options = ["--set=train.device=cpu", "--set=cluster.heartbeat_ms=1000"]
    learner = this_host().spawn_replicated("learner", Learner, run_dir="run", options=options)
    learner.note.call_one("before the signal").get()
    print("idle", flush=True)
    time.sleep(3600)
"""


def test_sigterm_to_an_idle_program_saves(case, spawn):
    (case.folder / "program.py").write_text(IDLE_PROGRAM)
    variables = {"PYTHONPATH": os.pathsep.join(sys.path), "TESON_ACTOR_DIR": "actors"}
    run = start(case, "program.py", env=variables)
    run.wait_text("idle")
    wait_until(lambda: lines(case.folder / "run", "metrics.jsonl"), 30, run.text)
    run.process.terminate()
    run.wait()
    wait_until(lambda: not processes(case), 60, lambda: processes(case))
    shutil.rmtree(case.folder / "run/journal")
    assert call(spawn(Learner).state)["log"] == ["before the signal"]


def resident_bytes(pid):
    with open(f"/proc/{pid}/statm") as file:
        return int(file.read().split()[1]) * os.sysconf("SC_PAGE_SIZE")


@pytest.mark.cold
def test_memory_and_the_journal_stay_flat_over_large_calls_without_a_step(case, spawn):
    limit = 1 << 30
    learner = spawn(Learner, replicas=2, journal_bytes_max=limit)
    tensor = torch.zeros(2_500_000)

    def memory_after(calls):
        for _ in range(calls):
            assert call(learner.swallow, tensor) == len(tensor)
        return [resident_bytes(pid) for pid in (os.getpid(), *job_processes(case)[1][:2])]

    early, late = memory_after(100), memory_after(900)
    print("resident MB:", [each >> 20 for each in early], [each >> 20 for each in late])
    assert all(after < before + 10 * tensor.nbytes for before, after in zip(early, late))
    assert sum(each.stat().st_size for each in (case.folder / "run/journal").iterdir()) < limit
    call(learner.note, "last")
    kill_job(case)
    assert call(learner.state)["log"] == ["last"]


def test_what_cannot_work_is_refused_at_the_spawn(spawn):
    class Asynchronous(Actor):
        @endpoint
        async def wait(self):
            pass

    with pytest.raises(TypeError, match=r"Asynchronous\.wait is async"):
        spawn(Asynchronous)
    with pytest.raises(ValueError, match="--start-anew is not allowed"):
        spawn(Learner, options=["--start-anew"])
    with pytest.raises(ValueError, match="needs a file system"):
        spawn(Learner, run_dir="s3://bucket/run")
    with pytest.raises(ValueError, match="must be a folder"):
        spawn(Learner, sets=["checkpoint.dir=s3://bucket/run"])
    with pytest.raises(ValueError, match="replicas: expected"):
        spawn(Learner, replicas=0)
