"""Actor classes for the tests of replicated actors, and ways to watch and hurt their jobs."""

import collections
import contextlib
import dataclasses
import hashlib
import json
import os
import pathlib
import random
import signal
import sys
import threading
import time

import numpy
import pytest
import torch
from harness import HANG_SECONDS, wait_until

import teson
from teson.actor import Actor, ActorError, endpoint


@dataclasses.dataclass
class Sample:
    inputs: torch.Tensor
    weight: float = 1.0


class Tally:
    def __init__(self):
        self.total = 0


class BadSample(ValueError):
    def __init__(self, index):
        super().__init__(f"sample {index} is bad")
        self.index = index


def batches(seed, count=4):
    generator = torch.Generator().manual_seed(seed)
    return [torch.randn(3, 8, generator=generator) for _ in range(count)]


class Learner(Actor):
    """Passes nothing to job.keep(): its attributes are found."""

    def __init__(self, seed=0):
        self.job = teson.join()
        torch.manual_seed(seed)
        layers = torch.nn.Linear(8, 16), torch.nn.Tanh(), torch.nn.Linear(16, 1)
        self.model = self.job.shard(torch.nn.Sequential(*layers))
        self.optimizer = torch.optim.Adam(self.model.parameters(), lr=1e-2)
        self.log = []
        self.samples = []
        self.tally = None
        self.groups = {}
        self.buffer = [{"priority": 0} for _ in range(100)]
        self.key = os.environ.get("TEST_API_KEY")
        self.tickets = iter(range(100, 10_000))
        self.microbatches = self.reads = 0

    @endpoint
    def note(self, value):
        self.log.append(value)
        return len(self.log)

    @endpoint
    def swallow(self, tensor):
        return tensor.numel()

    @endpoint
    def hold(self, sample):
        self.samples.append(sample)
        self.tally = self.tally or Tally()
        self.tally.total += next(self.tickets)

    @endpoint
    def stamp(self):
        self.log.append(self.job.once(time.time_ns))
        return self.log[-1]

    @endpoint
    def update(self, items, fails_after_step=False):
        losses = self.job.accumulate(self.backward, items)
        if fails_after_step:
            raise ArithmeticError("after the step")
        self.optimizer.step()
        self.optimizer.zero_grad()
        return sum(losses)

    def backward(self, item):
        self.microbatches += 1
        if isinstance(item, int):
            raise BadSample(item)
        if isinstance(item, str):  # the path of a file with inputs
            item = torch.tensor(json.loads(pathlib.Path(item).read_text()))
        loss = (self.model(item) - item.sum(1, keepdim=True)).square().mean()
        loss.backward()
        return loss.item()

    @endpoint
    def fail(self, ends=False):
        if ends:
            raise StopIteration
        raise KeyError("no such prompt")

    @endpoint
    def keep_function(self):
        self.log.append("never")
        self.callback = lambda: None

    @endpoint
    def keep_lock(self):
        self.log.append({"lock": threading.Lock()})

    @endpoint
    def group(self, key, sample=None):
        self.groups.setdefault(key, []).extend([sample] if sample else [])
        self.lazy = collections.defaultdict(list, {key: [1]})

    @endpoint
    def prioritize(self, index):
        self.buffer[index]["priority"] += 1

    @endpoint(read_only=True)
    def extras(self, rounds=0):
        for _ in range(rounds):
            self.job.map(abs, [1, 2])
        groups = {key: [each.weight for each in held] for key, held in self.groups.items()}
        priority = sum(each["priority"] for each in self.buffer)
        return groups, type(getattr(self, "lazy", None)).__name__, priority, self.key

    @endpoint(read_only=True)
    def merge_quietly(self):
        self.model[0].weight.data += 1

    @endpoint
    def crash(self):
        self.log.append("never")
        os.kill(os.getpid(), signal.SIGSEGV)

    @endpoint
    def leave(self):
        self.log.append("never")
        sys.exit(0)

    @endpoint
    def diverge(self):
        self.log.append("on all workers")
        if self.job.once(os.getpid) != os.getpid():
            raise ValueError("only a follower has this problem")

    @endpoint
    def note_file(self, path, first=None):
        if first:
            self.log.append(first)
        random.random()
        self.log.append(pathlib.Path(path).read_text())

    @endpoint
    def break_optimizer(self):
        self.job.accumulate(self.backward, batches(0))
        self.optimizer.state[self.model[2].bias]["exp_avg"] = torch.zeros(7)
        self.optimizer.step()  # It updates the other parameters first.

    @endpoint(read_only=True)
    def state(self):
        held = [(each.inputs.sum().item(), each.weight) for each in self.samples]
        total = self.tally and self.tally.total
        return dict(
            log=self.log, held=held, total=total, microbatches=self.microbatches, reads=self.reads
        )

    @endpoint(read_only=True)
    def weights(self):
        return self.model.state_dict()

    @endpoint(read_only=True)
    def untidy_evaluation(self):
        self.reads += 1
        self.model.eval()
        self.log.append("a read")
        values = []
        for _ in range(2):
            values += self.job.map(lambda x: self.model(x + torch.rand(1)).sum().item(), batches(0))
        return values, random.random()

    @endpoint(read_only=True)
    def is_training(self):
        return self.model.training

    @endpoint(read_only=True)
    def overwrite(self):
        with torch.no_grad():
            self.model[0].weight.zero_()

    @endpoint(read_only=True)
    def update_in_read(self):
        self.job.accumulate(self.backward, batches(0))

    @endpoint
    def draw(self):
        return random.random(), torch.rand(1).item(), self.job.map(lambda _: random.random(), [0])


class Replay(Learner):
    """Has state of many kinds and sizes, on which it runs the caller's statements."""

    def __init__(self):
        super().__init__()
        self.log = [0]
        self.pending = {"a": 1, "b": 2}
        self.recent = collections.OrderedDict(self.pending)
        self.totals = torch.zeros(1)
        self.scores = numpy.zeros(2000)
        self.frames = numpy.zeros(1 << 18)
        self.archive = [Sample(None) for _ in range(2000)]

    @endpoint
    def write(self, statements):
        exec(statements)

    @endpoint(read_only=True)
    def read(self, statements):
        exec(statements)
        return self.log, self.totals

    @endpoint(read_only=True)
    def contents(self, statements=""):
        exec(statements)
        bias = self.model[2].bias
        return dict(
            small=repr((self.log, self.pending, self.recent, self.totals)),
            arrays=(float(self.scores.sum()), float(self.frames.sum())),
            buffer=sum(each["priority"] for each in self.buffer),
            archive=sum(each.weight for each in self.archive),
            bias=self.job.once(lambda: (bias.item(), bias.grad is not None and bias.grad.item())),
        )


class Prompts(Actor):
    """Reads three loaders, whose iterators a call replaces after each epoch."""

    def __init__(self):
        torch.manual_seed(0)
        generator = torch.Generator().manual_seed(2)
        orders = {"shuffle": True, "generator": generator}, {"shuffle": True}, {}
        self.loaders = [torch.utils.data.DataLoader(range(6), **each) for each in orders]
        self.first = iter(self.loaders[0])
        self.others = [iter(each) for each in self.loaders[1:]]

    @endpoint
    def take(self):
        try:
            return [int(next(each)) for each in (self.first, *self.others)]
        except StopIteration:
            self.first = iter(self.loaders[0])
            self.others[:] = [iter(each) for each in self.loaders[1:]]
            return self.take()


def call(method, *args, **keywords):
    return method.call_one(*args, **keywords).get(HANG_SECONDS)


def error_of(method, *args, **keywords):
    with pytest.raises(ActorError) as caught:
        call(method, *args, **keywords)
    return caught.value


def plain_weights(*seeds):
    """Trains the same model in a loop that does not use Tesón."""
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.Tanh(), torch.nn.Linear(16, 1))
    optimizer = torch.optim.Adam(model.parameters(), lr=1e-2)
    for seed in seeds:
        for item in batches(seed):
            (model(item) - item.sum(1, keepdim=True)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    return model.state_dict()


def hash_of(weights):
    return hashlib.sha256(b"".join(each.numpy().tobytes() for each in weights.values())).hexdigest()


def lines(run_dir, name):
    with contextlib.suppress(FileNotFoundError):
        text = pathlib.Path(run_dir, name).read_text()
        return [json.loads(each) for each in text.split("\n")[:-1]]
    return []


def events(run_dir, kind):
    return [each for each in lines(run_dir, "events.jsonl") if each["kind"] == kind]


def checkpoints(run_dir):
    return sorted(pathlib.Path(run_dir, "checkpoints").glob("inc-*"))


def wait_for_events(run_dir, kind, count):
    wait_until(
        lambda: len(events(run_dir, kind)) >= count, 60, lambda: lines(run_dir, "events.jsonl")
    )
    return events(run_dir, kind)


def job_processes(case):
    """Returns the pids of the test's `teson launch`, and of its workers and standbys."""
    controllers, workers = [], []
    for entry in pathlib.Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if f"TEST_FOLDER={case.folder}\0".encode() in (entry / "environ").read_bytes():
                words = (entry / "cmdline").read_text().split("\0")
                if words[1:2] == ["launch"]:
                    controllers.append(int(entry.name))
                elif "teson.launch.worker" in words:
                    workers.append(int(entry.name))
    return controllers, sorted(workers)


def kill_job(case):
    """Kills the controller, which takes its workers with it, so that no checkpoint is written."""
    (controller,), _ = job_processes(case)
    os.kill(controller, signal.SIGKILL)
