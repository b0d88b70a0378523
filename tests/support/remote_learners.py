"""Drives replicated/scripts/on_hosts.py, a program with a replicated actor and a generator."""

import itertools
import json
import random
import subprocess

import torch
from actor_programs import finish, start
from harness import SOURCE, TESON, wait_until

SCRIPT = SOURCE / "tests/replicated/scripts/on_hosts.py"


class Program:
    """`folder` is where the test sees the program's folder, which the program knows as `given`."""

    def __init__(self, case, *options, prefix=(), env=None, folder=None, given=None):
        self.case, self.prefix = case, prefix
        self.folder = folder or case.folder
        self.run_dir = self.folder / "learner"
        for path in [*self.folder.glob("order-*"), *self.folder.glob("answer-*")]:
            path.unlink()
        self.orders = itertools.count()
        self.run = start(case, *options, SCRIPT, given or self.folder, prefix=prefix, env=env)

    def send(self, statements):
        number = next(self.orders)
        (self.folder / "order").write_text(statements)
        (self.folder / "order").rename(self.folder / f"order-{number}")
        return self.folder / f"answer-{number}"

    def attempt(self, statements):
        answer = self.send(statements)
        self.wait_until(lambda: answer.exists() or self.run.process.poll() is not None)
        assert answer.exists(), self.run.text()[-4000:]
        return json.loads(answer.read_text())

    def do(self, statements):
        answer = self.attempt(statements)
        assert "error" not in answer, f"{answer}\n{self.run.text()[-4000:]}"
        return answer["result"]

    def get(self, expression):
        return self.do(f"result = {expression}")

    def error_of(self, statements):
        return self.attempt(statements)["error"]

    def wait_until(self, condition):
        wait_until(condition, 240, lambda: self.run.text()[-4000:])

    def learner_hosts(self):
        return {host for host, _, _ in self.get("program.workers()")}

    def wait_for_hosts(self, hosts):
        self.wait_until(lambda: self.learner_hosts() == set(hosts))

    def teson(self, *words):
        """Runs a command on the program's host, and returns its output."""
        command = [*self.prefix, "env", "-C", self.folder, TESON.resolve(), *words]
        done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=600)
        assert done.returncode == 0, f"{done.stderr}\n{self.run.text()[-4000:]}"
        return done.stdout

    def assert_trained(self, steps):
        """Compares the learner with a loop that does not use Tesón."""
        torch.manual_seed(0)
        model = torch.nn.Linear(8, 2)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
        for number in range(steps):
            generator = random.Random(number)
            rows = torch.tensor([[generator.gauss(0, 1) for _ in range(8)] for _ in range(4)])
            model(rows).square().sum().backward()
            optimizer.step()
            optimizer.zero_grad()
        added, weight = self.get("program.state()")
        assert added == list(range(steps))
        torch.testing.assert_close(torch.tensor(weight), model.weight.detach())

    def end(self):
        """Returns the program's output, once nothing of it is left."""
        self.send("sys.exit()")
        return finish(self.case, self.run, seconds=300)
