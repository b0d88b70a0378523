"""The learner and generators of examples/python/grpo.py, with records that a test can audit.

    audited_grpo.py lockstep STEPS REPLICAS SHARDS
    audited_grpo.py asynchronous STEPS REPLICAS SHARDS
    audited_grpo.py plain STEPS

Every journaled call has a unique label. The learner lists the labels of the calls that it has
applied, and the callers list the answered ones in a file. All files are in the working folder.
"""

import asyncio
import hashlib
import json
import os
import pathlib
import sys
import types
import uuid
from unittest import mock

import grpo
import torch

import teson
from teson import actor
from teson.actor import endpoint
from teson.replicated import pull_weights

GENERATORS = ["generator-0", "generator-1"]


def append(name, line):
    with open(name, "a") as file:
        file.write(f"{line}\n")


def replace(name, text):
    pathlib.Path(f"{name}.new").write_text(text)
    os.replace(f"{name}.new", name)


class Learner(grpo.Learner):
    def __init__(self):
        super().__init__(grpo.Policy, 0)
        # The default would blow up gradients that are only rounding errors, such as the key bias's.
        self.optimizer.param_groups[0]["eps"] = 1e-4
        self.applied = []
        self.staleness = 0

    @endpoint
    def labelled(self, label, method, *arguments):
        getattr(self, method)(*arguments)
        self.applied.append(label)

    def nothing(self):
        pass

    def add_any(self, step, rollouts):
        """Takes rollouts of any age, in the order of their arrival."""
        self.staleness += self.step - step
        self.rollouts[len(self.rollouts)] = rollouts

    @endpoint(read_only=True)
    def result(self):
        return self.policy.state_dict(), {"applied": self.applied, "staleness": self.staleness}


def call(learner, method, *arguments):
    label = f"{method}-{uuid.uuid4().hex[:12]}"
    learner.labelled.call_one(label, method, *arguments).get()
    append("answered", label)


class Generator(grpo.Generator):
    def rollouts(self, *seed):
        self.step = pull_weights(self.learner, "policy", into=self.policy)
        torch.manual_seed(hash(seed))
        prompts = self.policy.prompts(held_out=False)
        prompts = prompts[torch.randint(len(prompts), (self.policy.prompts_per_part,))]
        return self.policy.sample(prompts.repeat_interleave(grpo.GROUP, 0))

    @endpoint
    def generate(self, step, part):
        tokens, rewards = self.rollouts(step, part)
        if self.step == step:  # A generator that was given up for dead may be late.
            path = f"rollouts/{step}-{part}"
            torch.save((tokens, rewards, self.policy(tokens).detach()), f"{path}.{os.getpid()}")
            os.replace(f"{path}.{os.getpid()}", path)
        call(self.learner, "add", step, part, (tokens, rewards))

    @endpoint
    def generate_until(self, steps):
        while (self.step or 0) < steps:
            rollouts = self.rollouts(uuid.uuid4().int)
            call(self.learner, "add_any", self.step, rollouts)


class Restarting(grpo.Restarting):
    def start(self):
        append("starts", self.name)
        with mock.patch.object(grpo, "Generator", Generator):
            super().start()


async def lockstep(learner, generators, steps):
    """Goes no further than the file `limit` allows, but keeps calling the learner meanwhile."""
    limit = pathlib.Path("limit")
    while (progress := await learner.progress.call_one())[0] < steps:
        step, missing = progress
        replace("progress", str(step))
        if limit.exists() and step >= int(limit.read_text()):
            call(learner, "nothing")
            await asyncio.sleep(0.1)
            continue
        await asyncio.gather(
            *(grpo.generate(each, step, missing[n::2]) for n, each in enumerate(generators))
        )
        call(learner, "update")


async def asynchronous(learner, generators, steps):
    running = [each.generator.generate_until.call_one(steps) for each in generators]
    while (progress := await learner.progress.call_one())[0] < steps:
        if progress[1]:
            await asyncio.sleep(0.005)
        else:
            call(learner, "update")
    await asyncio.gather(*running)


def replicated(loop, steps, replicas, shards):
    actor.unhandled_fault_hook = lambda failure: None
    os.makedirs("rollouts", exist_ok=True)
    host = actor.this_host()
    options = ["--set", "checkpoint.every=7", "--set", "cluster.heartbeat_ms=1000"]
    learner = host.spawn_replicated(
        "learner", Learner, run_dir="run", replicas=replicas, shards=shards, options=options
    )
    if steps:
        generators = [Restarting(host, name, learner, grpo.Policy, 0) for name in GENERATORS]
        asyncio.run(loop(learner, generators, steps))
    weights, result = learner.result.call_one().get()
    torch.save(weights, "weights")
    data = b"".join(each.numpy().tobytes() for each in weights.values())
    replace("result", json.dumps({"hash": hashlib.sha256(data).hexdigest(), **result}))
    learner.stop().get()


def plain(steps):
    """Trains the same class on the recorded rollouts, without anything of Tesón."""
    job = types.SimpleNamespace(
        device="cpu",
        shard=lambda module: module,
        keep=lambda **_: None,
        accumulate=lambda function, items: list(map(function, items)),
    )
    with mock.patch.object(teson, "join", lambda: job):
        learner = Learner()
    for step in range(steps):
        for part in range(grpo.PARTS):
            tokens, rewards, log_probs = torch.load(f"rollouts/{step}-{part}")
            # The generator has had this step's weights.
            torch.testing.assert_close(log_probs, learner.policy(tokens), rtol=0, atol=1e-3)
            learner.add(step, part, (tokens, rewards))
        learner.update()
    expected = learner.policy.state_dict()
    torch.testing.assert_close(torch.load("weights"), expected, rtol=0, atol=1e-4)


if __name__ == "__main__":
    mode, *numbers = sys.argv[1:]
    if mode == "plain":
        plain(*map(int, numbers))
    else:
        replicated(globals()[mode], *map(int, numbers))
