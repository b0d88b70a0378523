"""The front against a model of the workers, with either side dying at any moment."""

import errno
import inspect
import json
import os
import random
import shutil
import socket
import textwrap
import threading
import types

import pytest
from sweeps import SEED, sample

from teson.actor import SupervisionError
from teson.common.encoding import codec
from teson.replicated import pruning
from teson.replicated import sequencer as sequencing
from teson.replicated.job_client import Checkpoint, checkpoints_in
from teson.replicated.journal import Journal, Kind
from teson.replicated.link import NO_CALL, Link, Listener, Request
from teson.replicated.metrics import MetricsLog
from teson.replicated.pruning import Pruner
from teson.replicated.sequencer import Sequencer

pytestmark = pytest.mark.one_process

TURNS = 1500


@pytest.fixture(autouse=True)
def without_waits(monkeypatch):
    monkeypatch.setattr(sequencing, "WAIT_SECONDS", 0)
    monkeypatch.setattr(pruning, "_REPEAT_SECONDS", 0)
    monkeypatch.setattr(os, "fdatasync", lambda _: None)
    monkeypatch.setattr(os, "fsync", lambda _: None)


class World:
    """The actor's state is the list of the calls that it has run, and that is also each answer.

    This class also stands for the JobClient."""

    def __init__(self, folder, limit=1 << 20):
        self.folder = folder
        self.limit = limit
        self.failures = []
        self.saved = []  # the checkpoints: a folder, and the workers' state
        self.seen = set()  # the calls that any worker has got
        self.journal = None
        self.incarnation = 0
        self.start_program()

    def start_program(self):
        if self.journal:
            self.journal.close()
        self.journal = Journal(self.folder / "journal", self.limit)
        self.pruner = Pruner(self.journal, self)
        metrics = MetricsLog(self.folder / "logged")
        self.front = Sequencer(self.journal, self.pruner, metrics, self.failures.append)
        self.start_job()

    def checkpoints(self):
        return checkpoints_in(self.folder / "checkpoints")

    def setting(self, table, key):
        return {("checkpoint", "keep"): 2}[table, key]

    def start_job(self, newest=-1):
        if len(self.saved) < -newest:
            newest = -1
        if newest < -1:
            self.saved.pop()[0].rmdir()
        self.step, self.number, self.calls = self.saved[-1][1] if self.saved else (0, 1, ())
        self.incarnation += 1
        self.answer = None
        self.wants_checkpoint = False

    def request_checkpoint(self):
        self.wants_checkpoint = True

    def save(self):
        self.step += 1
        path = self.folder / f"checkpoints/inc-{self.incarnation:06}-step-{self.step:012}"
        path.mkdir(parents=True)
        self.saved.append((path, (self.step, self.number, self.calls)))
        if len(self.saved) > 2:
            self.saved.pop(0)[0].rmdir()
        self.wants_checkpoint = False

    def poll(self, leader_dies=False):
        key, answer = self.answer or (None, b"")
        receipt = codec.encode({"metrics": [(self.step, {"calls": len(self.calls)})]})
        is_new = key and key >= self.journal.first and not self.journal.has(Kind.OUTCOME, key)
        order = self.front.exchange(
            Request(self.number, self.step, True, key, receipt, receipt), answer
        )
        if is_new:
            assert self.journal.read(Kind.OUTCOME, key) == receipt, "an answer has no outcome"
        if leader_dies:  # The next leader repeats the request.
            return
        self.answer = None
        if order.key > 0:
            self.number = order.key + 1
            self.seen.add(bytes(order.call))
            self.calls += (bytes(order.call),) if order.call else ()
        if order.key != NO_CALL and order.call:
            self.answer = order.key, b",".join(self.calls)

    def read(self):
        answer = self.front.submit(b"read", is_read=True)
        for _ in range(1000):
            self.poll()
            if answer.done():
                return answer.result().split(b",")
        raise AssertionError(self.failures)


@pytest.mark.parametrize("seed", range(8))
def test_an_answered_call_has_taken_effect_exactly_once(tmp_path, seed):
    simulate(tmp_path, seed)


@pytest.mark.soak
@pytest.mark.parametrize("first", sample(range(8, 5008, 500), 1))
def test_500_further_seeds(tmp_path, first):
    """A run's cost grows faster than its length, so only every 50th has the whole length."""
    for seed in range(first, first + 500):
        simulate(tmp_path / str(seed), seed, TURNS if seed % 50 == 0 else TURNS // 6)
        shutil.rmtree(tmp_path / str(seed))


# The class and method, its right text, the planted text, and the failure that shows the bug.
BUGS = {
    "abandoned_call_runs": (
        Sequencer,
        "_order",
        "key < self._first_own_call",
        "False",
        "abandoned",
    ),
    "hold_is_ignored": (Sequencer, "_next_key", ", *self._holds", "", "has passed a named"),
    "stale_named_checkpoint": (Pruner, "checkpoint_before", "== number", "!= 0", "is off"),
    "lost_metrics": (Sequencer, "_take", "request.last_metrics", 'b""', "not logged once"),
    "answer_without_outcome": (
        Sequencer,
        "_take",
        "if is_kept and",
        "if False and",
        "has no outcome",
    ),
}


@pytest.mark.parametrize("name", BUGS)
def test_the_simulation_finds_a_planted_bug(tmp_path, monkeypatch, name):
    cls, method, right, planted, symptom = BUGS[name]
    source = textwrap.dedent(inspect.getsource(getattr(cls, method)))
    assert right in source
    made = {}
    exec(source.replace(right, planted), vars(inspect.getmodule(cls)), made)
    monkeypatch.setattr(cls, method, made[method])
    with pytest.raises(AssertionError, match=symptom):
        for seed in range(8):
            simulate(tmp_path / str(seed), seed)


def simulate(tmp_path, seed, turns=TURNS):
    dice = random.Random(f"{SEED} {seed}")
    world = World(tmp_path)
    answers = {}
    abandoned = set()  # the calls whose program has ended before any worker had them
    held = None  # the number from which calls wait for a named checkpoint
    for turn in range(turns):
        kind = dice.randrange(100)
        if held and (checkpoint := world.pruner.checkpoint_before(held)):
            assert dict(world.saved)[checkpoint.path][1] == held, "a named checkpoint is off"
            with world.front.checkpoint(held, check=lambda: None):
                held = None
        if kind == 99 and not held:
            held = world.front.hold()
        elif kind < 20:
            answers[b"%d" % turn] = world.front.submit(b"%d" % turn, is_read=False)
        elif kind < 95:
            world.poll(leader_dies=kind < 25)
            if world.wants_checkpoint:
                world.save()
        elif kind == 95:
            world.save()
        elif kind == 96:
            world.front.on_job_failure("a segfault")
            world.start_job()
        elif kind == 97:
            world.front.on_job_interruption()
            world.start_job(newest=-2 if len(world.saved) > 1 else -1)
            world.poll()
            world.save()
        elif kind == 98:
            abandoned |= {call for call, each in answers.items() if not each.done()} - world.seen
            world.start_program()
            held = None
        assert not held or world.number <= held, "a call has passed a named checkpoint"

    if held:
        world.start_program()
    calls = world.read()
    assert not world.failures, world.failures
    assert not abandoned & set(calls), "an abandoned call has run"
    assert calls == sorted(set(calls), key=int)
    answered = {call: each for call, each in answers.items() if each.done()}
    # A short run may have pruned nothing, and answered little.
    assert turns < TURNS or (world.journal.first > 1 and len(answered) > 100)
    for call, answer in answered.items():
        if not answer.exception():
            assert answer.result().split(b",") == calls[: calls.index(call) + 1]
        else:
            assert (call in calls) == ("has taken effect" in str(answer.exception()))
    lines = map(json.loads, (tmp_path / "logged/metrics.jsonl").read_text().splitlines())
    logged = [line["metrics"]["calls"] for line in lines if "read" not in line]
    assert logged == list(range(1, len(calls) + 1)), "a call is not logged once"


def test_no_call_of_an_earlier_program_runs_without_an_answer(tmp_path):
    world = World(tmp_path)
    world.poll()
    world.front.submit(b"answered", is_read=False)
    world.read()
    for call in b"hangs", b"waits":
        world.front.submit(call, is_read=False)
    world.poll()
    world.start_program()
    world.front.submit(b"new", is_read=False)
    assert world.read() == [b"answered", b"new"]


def test_an_unforeseen_error_fails_the_calls(tmp_path, monkeypatch):
    world = World(tmp_path)
    answer = world.front.submit(b"early", is_read=False)
    monkeypatch.setattr(Journal, "begin_segment", lambda *_: 1 / 0)
    world.poll()
    assert "ZeroDivisionError" in str(answer.exception(0))


def test_a_step_that_a_rollback_repeats_is_not_taken_for_the_named_one(tmp_path):
    world = World(tmp_path)
    world.pruner.note(step=1, number=10)
    world.pruner.note(step=0, number=3)
    world.save()
    assert not world.pruner.checkpoint_before(10)


def test_one_checkpoint_is_never_enough_to_prune(tmp_path):
    world = World(tmp_path)
    world.poll()
    for _ in range(3):
        world.front.submit(bytes(200_000), is_read=False)
    world.read()
    world.save()
    world.poll()
    world.front.submit(bytes(200_000), is_read=False)
    assert world.journal.first == 1


def test_the_journal_shrinks_behind_an_audited_checkpoint(tmp_path, monkeypatch):
    monkeypatch.setattr(pruning, "_INTERVAL_BYTES_MIN", 100_000)
    world = World(tmp_path, limit=1 << 30)
    world.poll()
    world.front.submit(bytes(200_000), is_read=False)
    world.read()
    assert world.wants_checkpoint
    for _ in range(2):
        world.save()
        world.poll()
    for is_trusted, first in (False, 1), (True, 2):
        monkeypatch.setattr(Checkpoint, "is_trusted", lambda _, answer=is_trusted: answer)
        world.pruner.shrink()
        assert world.journal.first == first


def test_a_stop_prunes_and_an_empty_journal_keeps_the_metrics(tmp_path, monkeypatch):
    monkeypatch.setattr(pruning, "_INTERVAL_BYTES_MIN", 100_000)
    monkeypatch.setattr(Checkpoint, "is_trusted", lambda _: True)
    world = World(tmp_path, limit=1 << 30)
    world.poll()
    world.front.submit(bytes(200_000), is_read=False)
    world.read()
    world.save()
    world.poll()
    world.save()
    world.pruner.shrink_after_stop()
    assert world.journal.first == world.journal.end == 2

    world.start_program()
    lines = map(json.loads, (tmp_path / "logged/metrics.jsonl").read_text().splitlines())
    assert [line["call"] for line in lines if "read" not in line] == [1]


def test_the_journal_leaves_half_of_a_small_disk_to_the_checkpoints(tmp_path, monkeypatch):
    world = World(tmp_path, limit=1 << 30)
    size = 24 << 20

    def disk(_):
        free = size - world.journal.disk_bytes
        return types.SimpleNamespace(f_bavail=free, f_frsize=1, f_blocks=size)

    monkeypatch.setattr(os, "statvfs", disk)
    for _ in range(120):
        world.poll()
        answer = world.front.submit(bytes(400_000), is_read=False)
        assert not answer.done() and world.journal.disk_bytes <= size // 2
        world.calls = ()
        world.poll()
        if world.wants_checkpoint:
            world.save()


def test_the_listener_outlasts_a_lack_of_descriptors(monkeypatch):
    errors = [OSError(errno.EMFILE, "Too many open files")]
    accept = socket.socket.accept

    def failing_once(listening):
        if errors:
            raise errors.pop()
        return accept(listening)

    monkeypatch.setattr(socket.socket, "accept", failing_once)
    listener = Listener("secret", lambda link: link.send_bytes(b"served"))
    assert Link.connect(f"{listener.port} secret").recv_bytes() == b"served" and not errors
    listener.close()


def test_a_full_journal_refuses_calls_until_checkpoints_cover_it(tmp_path):
    world = World(tmp_path)
    world.poll()
    large = bytes(300_000)
    answers = [world.front.submit(large, is_read=False) for _ in range(4)]
    assert "journal_bytes_max" in str(answers[3].exception(0)) and not answers[2].done()
    assert len(world.read()) == 3 and world.wants_checkpoint
    for _ in range(2):
        world.save()
        world.poll()
    assert not world.front.submit(large, is_read=False).done()
    assert len(world.read()) == 4


def test_calls_of_most_of_the_limit_pass_one_by_one_and_a_larger_one_never(tmp_path):
    world = World(tmp_path)
    for count in (1, 2, 3):
        world.poll()
        assert not world.front.submit(bytes(700_000), is_read=False).done()
        assert len(world.read()) == count
        for _ in range(2):
            world.save()
            world.poll()
    assert "divide the call" in str(world.front.submit(bytes(2 << 20), is_read=False).exception(0))
    world.start_program()
    assert len(world.read()) == 3 and not world.failures


def test_a_checkpoint_that_the_journal_does_not_reach_fails_the_actor(tmp_path):
    world = World(tmp_path)
    world.poll()
    world.saved.append((tmp_path, (5, 3, (b"a", b"b"))))
    world.start_program()
    answers = [world.front.submit(b"new", is_read=False) for _ in range(3)]
    world.poll()
    assert "continues with call 3" in world.failures[0]
    assert all(isinstance(each.exception(0), SupervisionError) for each in answers)


def test_a_job_that_signals_keep_ending_is_given_up(tmp_path):
    world = World(tmp_path)
    assert all(world.front.on_job_interruption() for _ in range(9))
    world.read()
    assert [world.front.on_job_interruption() for _ in range(10)] == [True] * 9 + [False]


def test_the_link_serves_only_those_who_know_the_secret():
    served = threading.Semaphore(0)

    def echo(link):
        served.release()
        link.send([b"<", link.recv_bytes(), b">"])

    listener = Listener("secret", echo)
    with pytest.raises((ConnectionError, EOFError)):
        Link.connect(f"{listener.port} another")
    with socket.create_connection(("127.0.0.1", listener.port)) as stranger:
        stranger.sendall(b"\xff" * 8)
        while stranger.recv(1000):
            pass
    assert not served.acquire(blocking=False)
    link = Link.connect(f"{listener.port} secret")
    message = os.urandom(20 << 20)
    link.send_bytes(message)
    assert link.recv_bytes() == b"<" + message + b">"
    listener.close()
