"""pulling.py LEARNER DEVICE CHECK…: runs these functions of this file, for pull_weights_test.py.

LEARNER is "ordinary", or replicas and shards, such as "2x1". Each step adds 1 to every trainable
weight, so a tensor tells of which step it is.
"""

import ctypes
import itertools
import os
import pathlib
import signal
import ssl
import sys
import time
from unittest import mock

import torch
from torch import nn
from torch.overrides import TorchFunctionMode

import teson
from teson import actor
from teson.actor import Actor, ActorError, SupervisionError, endpoint
from teson.replicated import pull_weights
from teson.replicated.weights import broadcasts, receiver, sender

KIND, DEVICE = os.environ.setdefault("PULLING", " ".join(sys.argv[1:3])).split()
# Together the layers exceed what the kernel buffers for a socket.
LAYERS, ELEMENTS = 8, 1 << 20
TRAINABLE = [f"layers.{index}" for index in range(LAYERS)]
LONG = 600
generator_numbers = itertools.count()


def initial(layer):
    return (torch.arange(ELEMENTS) % 100 + layer).float()


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.frozen = nn.Parameter(torch.arange(1001.0), requires_grad=False)
        self.register_buffer("flags", torch.tensor([True, False, True]))
        self.layers = nn.ParameterList(map(initial, range(LAYERS)))

    def forward(self):
        return -sum(layer.sum() for layer in self.layers)

    def load_one(self, tensors):
        self.load_state_dict(dict([next(tensors)]), strict=False)


class OrdinaryLearner(Actor):
    def __init__(self):
        self.model = Model().to(DEVICE)
        self.optimizer = torch.optim.SGD(self.model.layers.parameters(), lr=1)

    @endpoint
    def update(self):
        self.backward()
        self.optimizer.step()
        self.optimizer.zero_grad()

    def backward(self):
        self.model().backward()

    @endpoint
    def leader(self):
        return os.getpid()

    @endpoint
    def set_limits(self, backlog_bytes, broadcast_seconds):
        sender.BACKLOG_BYTES_MAX = backlog_bytes
        broadcasts.PATIENCE_SECONDS = broadcast_seconds


class Learner(OrdinaryLearner):
    def __init__(self):
        self.job = teson.join()
        self.model = self.job.shard(Model().to(DEVICE))
        self.optimizer = torch.optim.SGD(self.model.layers.parameters(), lr=1)
        self.job.keep(model=self.model, optimizer=self.optimizer)
        broadcasts.PATIENCE_SECONDS = LONG  # The mock GPUs are slow.

    def backward(self):
        self.job.accumulate(lambda _: (self.model() / 4).backward(), range(4))

    @endpoint(read_only=True)
    def leader(self):
        return self.job.once(os.getpid)


class AtSecondCopy(TorchFunctionMode):
    """Signals a process in the middle of a transfer."""

    def __init__(self, pid, number):
        super().__init__()
        self.victim = pid, number
        self.copies = 0

    def __torch_function__(self, function, types, args=(), kwargs=None):
        if function is torch.Tensor.copy_:
            self.copies += 1
            if self.copies == 2:
                os.kill(*self.victim)
        return function(*args, **kwargs or {})


class Generator(Actor):
    def __init__(self, learner, dtype):
        self.learner = learner
        self.model = Model().to(DEVICE, dtype)

    @endpoint
    def pid(self):
        return os.getpid()

    @endpoint
    def pull(self, group_size=1, victim=None):
        """Returns the step that all weights are of."""
        for layer in self.model.layers if victim else ():  # Only whole tensors are copied.
            layer.data.zero_()
        with AtSecondCopy(*victim) if victim else torch.no_grad():
            step = pull_weights(self.learner, "model", into=self.model, group_size=group_size)
        found = {
            value
            for index, layer in enumerate(self.model.layers)
            for value in (layer.cpu() - initial(index)).unique().tolist()
        }
        assert len(found) == 1 and step == (None if KIND == "ordinary" else min(found)), found
        return int(found.pop())

    @endpoint
    def run(self, function):
        return function(self.learner, self.model)


def spawn_learner():
    if KIND == "ordinary":
        learner = actor.this_host().spawn_procs(name="learner").spawn("learner", OrdinaryLearner)
        learner.set_limits.call_one(sender.BACKLOG_BYTES_MAX, LONG).get()
        return learner
    replicas, shards = map(int, KIND.split("x"))
    options = ["--set", "cluster.heartbeat_ms=1000", "--set", f"train.device={DEVICE}"]
    return actor.this_host().spawn_replicated(
        "learner", Learner, run_dir="run", replicas=replicas, shards=shards, options=options
    )


def spawn_generator(learner, dtype=torch.float32):
    # An ordinary learner uses the first GPU, and a replicated one takes the last.
    gpu = {"CUDA_VISIBLE_DEVICES": str(1 + next(generator_numbers))}
    procs = actor.this_host().spawn_procs(name="generator", env=gpu)
    return procs.spawn("generator", Generator, learner, dtype)


def raised(kind, call, text=""):
    error = call.exception(LONG)
    assert isinstance(getattr(error, "exception", error), kind) and text in str(error), error


def wait_until_stopped(pid):
    while pathlib.Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "T":
        time.sleep(0.01)


def nccl_calls(*_):
    return (ctypes.c_int64 * 8).in_dll(ctypes.CDLL(None), "mock_cuda_counts")[6]


def each_pull_is_one_whole_version(learner, generator):
    first = generator.pull.call_one().get()
    pulls = [generator.pull.call_one() for _ in range(5)]
    for _ in range(5):
        learner.update.call_one().get()
    steps = [pull.get() for pull in pulls]
    assert steps == sorted(steps) and generator.pull.call_one().get() == first + 5, steps


def frozen_tensors_travel_only_if_they_differ(learner, generator):
    def check(learner, model):
        writes = model.frozen._version, model.flags._version
        pull_weights(learner, "model", into=model)
        assert (model.frozen._version, model.flags._version) == writes
        model.frozen.data[[3, 5]] = model.frozen.data[[5, 3]]
        model.flags[1] = True
        pull_weights(learner, "model", into=model)
        assert model.frozen.tolist() == list(range(1001))
        assert model.flags.tolist() == [True, False, True]

    generator.run.call_one(check).get()


def a_function_gets_all_tensors_unless_it_skips_the_frozen(learner, generator):
    def check(learner, model):
        pull_weights(learner, "model", into=model)
        for skips, frozen in (False, ["frozen"]), (True, []):
            found = {}
            pull_weights(learner, "model", into=found.update, skip_frozen=skips)
            assert list(found) == [*frozen, "flags", *TRAINABLE]
            assert all(torch.equal(x, model.state_dict()[name]) for name, x in found.items())

    generator.run.call_one(check).get()


def a_failed_method_leaves_its_module_guarded(learner, generator):
    def load(learner, model):
        pull_weights(learner, "model", into=model.load_one)

    raised(RuntimeError, generator.run.call_one(load), "has stopped before")
    raised(RuntimeError, generator.run.call_one(lambda _, model: model()), "a mix of two versions")
    generator.pull.call_one().get()
    generator.run.call_one(lambda _, model: model().item()).get()


def connections_use_tls(learner, generator):
    def check(learner, model):
        wrap = ssl.SSLContext.wrap_socket
        with mock.patch.object(ssl.SSLContext, "wrap_socket", autospec=True) as spy:
            spy.side_effect = wrap
            pull_weights(learner, "model", into=model)
        assert spy.call_count == 1

    generator.run.call_one(check).get()


def mistakes_are_named(learner, generator):
    for kind, text, name, into in (
        (ActorError, "no attribute 'policy'", "policy", print),
        (ActorError, "found SGD", "optimizer", print),
        (ValueError, "`frozen` is (1001,) in the learner and missing here", "model", nn.Tanh()),
        (RuntimeError, "has stopped before `flags`", "model", next),
        (TypeError, "expected a module or a function, found dict", "model", {}),
    ):
        call = generator.run.call_one(lambda learner, _: pull_weights(learner, name, into=into))  # noqa: B023
        raised(kind, call, text)
    generator.pull.call_one().get()


def a_group_gets_one_step_and_outlives_a_member(learner, generator):
    other = spawn_generator(learner, torch.bfloat16)
    pid = other.pid.call_one().get()
    first = generator.pull.call_one().get()
    for step in (first + 1, first + 2):
        early = generator.pull.call_one(2)
        learner.update.call_one().get()
        assert (other.pull.call_one(2).get(), early.get()) == (step, step)
    if DEVICE == "cuda":
        assert other.run.call_one(nccl_calls).get() == 1 + 2 * LAYERS  # with one greeting
    learner.update.call_one().get()
    survivor = generator.pull.call_one(2)
    raised(SupervisionError, other.pull.call_one(2, victim=(pid, signal.SIGKILL)))
    assert survivor.get() == first + 3
    learner.update.call_one().get()
    assert generator.pull.call_one(2).get() == first + 4


def a_frozen_generator_does_not_stall_the_learner(learner, generator):
    pid = generator.pid.call_one().get()
    first = generator.pull.call_one().get()
    learner.set_limits.call_one(sender.BACKLOG_BYTES_MAX, 5).get()
    frozen = generator.pull.call_one(victim=(pid, signal.SIGSTOP))
    wait_until_stopped(pid)
    for _ in range(3):
        learner.update.call_one().get()
    os.kill(pid, signal.SIGCONT)
    # A broadcast has been given up, but a copy has waited.
    assert frozen.get() == (first + 3 if DEVICE == "cuda" else first)
    learner.set_limits.call_one(sender.BACKLOG_BYTES_MAX, LONG).get()


def a_backlog_delays_other_generators(learner, generator):
    other = spawn_generator(learner)
    pid = generator.pid.call_one().get()
    first = other.pull.call_one().get()
    learner.set_limits.call_one(0, LONG).get()
    frozen = generator.pull.call_one(victim=(pid, signal.SIGSTOP))
    wait_until_stopped(pid)
    learner.update.call_one().get()
    assert other.pull.call_one().get() == first + 1  # The frozen generator now has an old version.
    # The delay outlasts all of the other generator's tries.
    other.run.call_one(lambda *_: vars(receiver).update(PATIENCE_SECONDS=2, TRIES_MAX=1)).get()
    delayed = other.pull.call_one()
    assert isinstance(delayed.exception(5), TimeoutError)
    learner.update.call_one().get()
    os.kill(pid, signal.SIGCONT)
    assert (frozen.get(), delayed.get()) == (first, first + 2)


def the_leader_dies_in_a_transfer(learner, generator):
    first = generator.pull.call_one().get()
    learner.update.call_one().get()
    leader = learner.leader.call_one().get()
    pull = generator.pull.call_one(victim=(leader, signal.SIGKILL))
    if KIND == "ordinary":
        raised(SupervisionError, pull)
        forward = generator.run.call_one(lambda _, model: model())
        raised(RuntimeError, forward, "a mix of two versions")
        successor = spawn_learner()
        generator.run.call_one(lambda _, model: pull_weights(successor, "model", into=model)).get()
        generator.run.call_one(lambda _, model: model()).get()
    else:
        assert pull.get() == first + 1 and learner.leader.call_one().get() != leader
        learner.update.call_one().get()
        assert generator.pull.call_one().get() == first + 2


def main():
    actor.unhandled_fault_hook = lambda failure: None
    learner = spawn_learner()
    generator = spawn_generator(learner)
    for check in sys.argv[3:]:
        globals()[check](learner, generator)
        print("passed:", check, flush=True)


if __name__ == "__main__":
    main()
