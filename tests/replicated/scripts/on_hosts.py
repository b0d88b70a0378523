"""on_hosts.py FOLDER: runs the statements that a test leaves in FOLDER, one file after another."""

import itertools
import json
import os
import pathlib
import random
import sys
import time

import teson.actor
from teson.actor import Actor, SupervisionError, cluster_hosts, endpoint


def host_name():
    return os.getenv("SLURMD_NODENAME") or os.getenv("TESON_POD") or os.uname().nodename


def rollouts(number):
    generator = random.Random(number)
    return [[generator.gauss(0, 1) for _ in range(8)] for _ in range(4)]


class Learner(Actor):
    def __init__(self):
        import torch

        self.job = teson.join()
        torch.manual_seed(0)
        self.model = self.job.shard(torch.nn.Linear(8, 2).to(self.job.device))
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.01, momentum=0.9)
        self.buffer = []
        self.added = []

    @endpoint
    def add(self, number, rows):
        self.buffer += rows
        self.added.append(number)

    @endpoint
    def update(self):
        self.job.accumulate(self.backward, self.buffer)
        self.optimizer.step()
        self.optimizer.zero_grad()
        self.buffer = []
        print("updated with", self.added[-1])

    def backward(self, row):
        import torch

        self.model(torch.tensor(row, device=self.job.device)).square().sum().backward()

    @endpoint(read_only=True)
    def state(self):
        return self.added, self.model.weight

    @endpoint(read_only=True)
    def where(self):
        """Returns the host, the visible GPUs and the kind of device of each worker."""
        return self.job.map(self.describe, range(4))

    def describe(self, _):
        return host_name(), os.getenv("CUDA_VISIBLE_DEVICES"), self.job.device.type

    @endpoint(read_only=True)
    def echo(self, value):
        return value


class Generator(Actor):
    @endpoint
    def generate(self, learner, number):
        learner.add.call_one(number, rollouts(number)).get()
        return host_name(), os.getpid()

    @endpoint
    def run(self, function):
        return function()


class Program:
    def __init__(self):
        self.hosts = cluster_hosts()
        self.learner = self.generator = self.generator_hosts = None
        self.numbers = itertools.count()

    def spawn(self, hosts, name="learner", **keywords):
        options = ["--set=cluster.heartbeat_ms=1000", *keywords.pop("options", ())]
        run_dir = keywords.pop("run_dir", FOLDER / name)
        self.learner = hosts.spawn_replicated(
            name, Learner, run_dir=run_dir, options=options, **keywords
        )

    def train(self, steps):
        """Returns the generator's host and process."""
        for number in itertools.islice(self.numbers, steps):
            generator = self.generate(number)
            self.learner.update.call_one().get()
        return generator

    def generate(self, number):
        while True:
            if not self.generator:
                procs = self.generator_hosts.spawn_procs(name="generator")
                self.generator = procs.spawn("generator", Generator)
            try:
                return self.generator.generate.call_one(self.learner, number).get()
            except SupervisionError:  # The tests end a generator only while it is idle.
                self.generator = None

    def state(self):
        added, weight = self.learner.state.call_one().get()
        return added, weight.tolist()

    def workers(self):
        return sorted(set(self.learner.where.call_one().get()))

    def in_proc(self, hosts, function, **keywords):
        procs = hosts.spawn_procs(**keywords)
        try:
            return procs.spawn("probe", Generator).run.call_one(function).get()
        finally:
            procs.stop().get()


def main():
    teson.actor.unhandled_fault_hook = lambda failure: None
    program = Program()
    names = globals() | {"program": program, "hosts": program.hosts}
    for number in itertools.count():
        order = FOLDER / f"order-{number}"
        while not order.exists():
            time.sleep(0.05)
        try:
            exec(order.read_text(), names)
            answer = {"result": names.pop("result", None)}
        except Exception as error:
            answer = {"error": f"{type(error).__name__}: {error}"}
        (FOLDER / "partial").write_text(json.dumps(answer))
        (FOLDER / "partial").rename(FOLDER / f"answer-{number}")


if __name__ == "__main__":
    FOLDER = pathlib.Path(sys.argv[1]).absolute()
    main()
