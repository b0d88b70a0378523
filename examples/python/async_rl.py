"""Asynchronous reinforcement learning: generators play episodes while the learner trains.

    teson run --max-restarts 100 examples/python/async_rl.py

An episode is a treasure hunt of three turns. The prompt names a box. The policy calls a tool that
opens a box, and each box names the next. The reward is the share of turns that stay on the trail.

Kill any process: each prompt is still used exactly once. Two replicated actors hold all the state.
The buffer lends prompts and collects episodes, so generators never wait for the learner's update.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import uuid
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

import teson
from teson import actor
from teson.actor import Actor, SupervisionError, endpoint
from teson.replicated import log_metrics, pull_weights, save_checkpoint

BOXES = 6
TURNS = 3
GROUP = 64  # the episodes of each prompt
PROMPTS_PER_UPDATE = 4
STALENESS_MAX = 2  # An episode may have been played by weights that are so many updates old.
POLL_SECONDS = 0.01


class Episodes(NamedTuple):
    prompt: int
    version: int  # of the weights that have played them
    observations: Tensor  # these three by turn and episode
    actions: Tensor
    log_probs: Tensor
    rewards: Tensor


class Policy(nn.Module):
    """An observation is the prompt's box in the first turn, and then the tool's last answer."""

    def __init__(self) -> None:
        super().__init__()
        self.logits = nn.Embedding(TURNS * BOXES, BOXES)
        nn.init.zeros_(self.logits.weight)

    def forward(self, observations: Tensor) -> torch.distributions.Categorical:
        return torch.distributions.Categorical(logits=self.logits(observations))


def play(policy: Policy, prompt: int, version: int) -> Episodes:
    dice = random.Random(prompt)
    contents = torch.tensor(dice.sample(range(BOXES), BOXES))
    seen = trail = torch.full((GROUP,), dice.randrange(BOXES))
    turns, rewards = [], torch.zeros(GROUP)
    for turn in range(TURNS):
        observation = turn * BOXES + seen
        with torch.no_grad():
            choices = policy(observation)
        action = choices.sample()
        turns.append((observation, action, choices.log_prob(action)))
        rewards += (action == trail) / TURNS
        seen, trail = contents[action], contents[trail]  # The tool opens the chosen box.
    observations, actions, log_probs = map(torch.stack, zip(*turns))
    return Episodes(prompt, version, observations, actions, log_probs, rewards)


class Buffer(Actor):
    """Update n trains on the prompts from n * PROMPTS_PER_UPDATE on. A prompt is lent only to
    weights that will be fresh enough then, so no episode is ever thrown away as stale."""

    def __init__(self) -> None:
        self.waiting = [0]  # the prompts that have come back, and then the next new one
        self.leases: dict[str, int] = {}  # by the generator that plays the prompt
        self.played: dict[int, Episodes] = {}

    @endpoint
    def lend(self, generator: str, version: int) -> int | None:
        limit = (version + STALENESS_MAX + 1) * PROMPTS_PER_UPDATE
        if generator not in self.leases and self.waiting[0] < limit:
            self.leases[generator] = self.waiting.pop(0)
            self.waiting = self.waiting or [self.leases[generator] + 1]
        return self.leases.get(generator)

    @endpoint
    def add(self, generator: str, episodes: Episodes) -> None:
        if self.leases.get(generator) == episodes.prompt:  # A dead generator's call may come late.
            self.played[self.leases.pop(generator)] = episodes

    @endpoint
    def take_back(self, alive: list[str]) -> None:
        for generator in [each for each in self.leases if each not in alive]:
            self.waiting = sorted([*self.waiting, self.leases.pop(generator)])

    @endpoint
    def batch(self, update: int) -> list[Episodes] | None:
        """The batch stays until the next one is asked for, in case the program dies meanwhile."""
        first = update * PROMPTS_PER_UPDATE
        self.played = {prompt: each for prompt, each in self.played.items() if prompt >= first}
        prompts = range(first, first + PROMPTS_PER_UPDATE)
        return [self.played[x] for x in prompts] if self.played.keys() >= set(prompts) else None


class Learner(Actor):
    def __init__(self) -> None:
        self.job = teson.join()
        self.policy = self.job.shard(Policy().to(self.job.device))
        self.optimizer = torch.optim.Adam(self.policy.parameters(), lr=0.2)
        self.used: list[int] = []

    @endpoint(read_only=True)
    def used_prompts(self) -> list[int]:
        return self.used

    @endpoint
    def update(self, batch: list[Episodes]) -> None:
        version = len(self.used) // PROMPTS_PER_UPDATE
        if batch[0].prompt in self.used:  # A dead program may have made this call already.
            return
        self.job.accumulate(self.backward, batch)
        self.optimizer.step()
        self.optimizer.zero_grad()
        self.used += [each.prompt for each in batch]
        reward = torch.cat([each.rewards for each in batch]).mean()
        log_metrics(reward=reward, staleness=max(version - each.version for each in batch))

    def backward(self, episodes: Episodes) -> float:
        """GRPO's clipped objective, whose ratio corrects for the older weights."""
        observations, actions, old, rewards = (each.to(self.job.device) for each in episodes[2:])
        advantages = (rewards - rewards.mean()) / (rewards.std() + 1e-4)
        ratios = (self.policy(observations).log_prob(actions) - old).exp()
        gains = torch.minimum(ratios * advantages, ratios.clamp(0.8, 1.2) * advantages)
        loss: Any = -gains.mean() / PROMPTS_PER_UPDATE
        loss.backward()
        return float(loss.item())


class Generator(Actor):
    def __init__(self, name: str, learner: Learner, buffer: Buffer) -> None:
        self.name, self.learner, self.buffer = name, learner, buffer
        self.policy = Policy()

    @endpoint
    def work(self) -> bool:
        """Plays one prompt. Returns False if the generators are too far ahead of the learner."""
        version = pull_weights(self.learner, "policy", into=self.policy) or 0
        prompt = self.buffer.lend.call_one(self.name, version).get()
        if prompt is not None:
            self.buffer.add.call_one(self.name, self.play(prompt, version)).get()
        return prompt is not None

    def play(self, prompt: int, version: int) -> Episodes:
        return play(self.policy, prompt, version)


async def generate(cls: Any, learner: Any, buffer: Any, alive: list[str]) -> None:
    """Keeps one generator at work. The prompt of a dead one returns to the buffer."""
    while True:
        name = uuid.uuid4().hex
        alive.append(name)
        hosts = actor.cluster_hosts()
        host = hosts.slice(hosts=len(alive) % len(hosts))
        try:
            procs = await asyncio.to_thread(host.spawn_procs, name=f"generator-{name[:6]}")
            generator = procs.spawn("generator", cls, name, learner, buffer)
            while True:
                if not await generator.work.call_one():
                    await asyncio.sleep(5 * POLL_SECONDS)
        except SupervisionError as error:
            print(f"replacing a generator: {error}")
        alive.remove(name)
        await buffer.take_back.call_one(alive)


async def learn(learner: Any, buffer: Any, updates: int) -> None:
    done = len(await learner.used_prompts.call_one()) // PROMPTS_PER_UPDATE
    for update in range(done, updates):
        while not (batch := await buffer.batch.call_one(update)):
            await asyncio.sleep(POLL_SECONDS)
        await learner.update.call_one(batch)
        if update % 10 == 9:
            reward = torch.cat([each.rewards for each in batch]).mean()
            print(f"update {update + 1}: reward {reward:.2f}", flush=True)


async def main(learner_class: Any = Learner, generator_class: Any = Generator) -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--updates", type=int, default=60)
    parser.add_argument("--generators", type=int, default=2)
    options = parser.parse_args()

    actor.unhandled_fault_hook = lambda failure: None  # A failure also ends the next call.
    hosts = actor.cluster_hosts()
    learner = hosts.spawn_replicated("learner", learner_class, run_dir="runs/async_rl")
    buffer = hosts.spawn_replicated("buffer", Buffer, run_dir="runs/async_rl-buffer", gpus=[])
    alive: list[str] = []
    await buffer.take_back.call_one(alive)  # from the generators of an earlier program
    tasks = [asyncio.create_task(learn(learner, buffer, options.updates))]
    for _ in range(options.generators):
        tasks.append(asyncio.create_task(generate(generator_class, learner, buffer, alive)))
    finished, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finished.pop().result()

    used = await learner.used_prompts.call_one()
    print(f"{len(used)} prompts were used, {len(set(used))} different ones")
    print("saved as", await asyncio.to_thread(save_checkpoint, learner, "final"))


if __name__ == "__main__":
    asyncio.run(main())
