"""Teaches a small transformer to reverse digits, from rewards alone, with GRPO (arXiv:2402.03300).

    teson run examples/python/grpo.py [SEED] [--replicas 2] [--shards 2]

Kill any process, or a host if there is a spare: the run goes on, and ends with the same reward.
If you kill the main program, the same command continues with the rollouts that it had made.
"""

from __future__ import annotations

import argparse
import asyncio
from typing import Any

import torch
from torch import Tensor, nn

import teson
from teson import actor
from teson.actor import Actor, SupervisionError, endpoint
from teson.replicated import pull_weights

PARTS = 4  # A step has this many batches of rollouts, which are also its microbatches.
GROUP = 8  # the completions of each prompt
DIGITS, WIDTH = 3, 32
TRIES_MAX = 5


class Policy(nn.Module):
    """A model with its task. grpo_smollm2.py defines another."""

    learning_rate = 5e-3
    prompts_per_part = 8

    def __init__(self) -> None:
        super().__init__()
        self.embed, self.place = nn.Embedding(10, WIDTH), nn.Embedding(2 * DIGITS, WIDTH)
        self.block = nn.TransformerEncoderLayer(WIDTH, 4, 2 * WIDTH, dropout=0, batch_first=True)
        self.head = nn.Linear(WIDTH, 10)

    def prompts(self, held_out: bool) -> Tensor:
        every = torch.cartesian_prod(*[torch.arange(10)] * DIGITS)
        return every[(torch.arange(len(every)) % 7 == 0) == held_out]

    def logits(self, tokens: Tensor) -> Tensor:
        mask = nn.Transformer.generate_square_subsequent_mask(tokens.shape[1], tokens.device)
        hidden = self.block(self.embed(tokens) + self.place.weight[: len(mask)], mask)
        logits: Tensor = self.head(hidden)
        return logits

    def forward(self, tokens: Tensor) -> Tensor:
        """Returns the log-probability of each token of the completions."""
        log_probs = self.logits(tokens[:, :-1])[:, -DIGITS:].log_softmax(-1)
        return log_probs.gather(2, tokens[:, -DIGITS:, None]).squeeze(2)

    @torch.no_grad()
    def sample(self, tokens: Tensor) -> tuple[Tensor, Tensor]:
        """Returns the completed prompts, and as rewards their fractions of correct digits."""
        for _ in range(DIGITS):
            tokens = torch.cat([tokens, self.logits(tokens)[:, -1].softmax(-1).multinomial(1)], 1)
        return tokens, (tokens[:, DIGITS:] == tokens[:, :DIGITS].flip(1)).float().mean(1)


class Learner(Actor):
    """Holds all the state of the run: the weights, the optimizer, the step and its rollouts."""

    def __init__(self, make_policy: Any, seed: int) -> None:
        self.job = teson.join()
        torch.manual_seed(seed)
        self.policy = self.job.shard(make_policy().to(self.job.device))
        trainable = [each for each in self.policy.parameters() if each.requires_grad]
        self.optimizer = torch.optim.Adam(trainable, lr=self.policy.learning_rate)
        self.job.keep(policy=self.policy, optimizer=self.optimizer)
        self.step = 0
        self.rollouts: dict[int, tuple[Tensor, Tensor]] = {}

    @endpoint(read_only=True)
    def progress(self) -> tuple[int, list[int]]:
        """Returns the step, and the parts whose rollouts it still needs."""
        return self.step, [part for part in range(PARTS) if part not in self.rollouts]

    @endpoint
    def add(self, step: int, part: int, rollouts: tuple[Tensor, Tensor]) -> None:
        if step == self.step:  # The last call of a dead generator may come late.
            self.rollouts[part] = rollouts

    @endpoint
    def update(self) -> None:
        self.job.accumulate(self.backward, [self.rollouts[part] for part in range(PARTS)])
        self.optimizer.step()
        self.optimizer.zero_grad()
        self.step += 1
        self.rollouts = {}

    def backward(self, rollouts: tuple[Tensor, Tensor]) -> float:
        """With one update per batch, GRPO's clipping never applies. There is no KL penalty."""
        tokens, rewards = (each.to(self.job.device) for each in rollouts)
        spread, mean = torch.std_mean(rewards.view(-1, GROUP), 1, keepdim=True)
        advantages = (rewards.view(-1, GROUP) - mean) / (spread + 1e-4)
        loss = -(self.policy(tokens) * advantages.view(-1, 1)).mean() / PARTS
        loss.backward()
        return float(loss.item())


class Generator(Actor):
    """Holds nothing that must survive, so any new generator can take its place."""

    def __init__(self, learner: Learner, make_policy: Any, seed: int) -> None:
        self.learner = learner
        self.policy = make_policy()
        self.seed = seed
        self.step: int | None = None

    @endpoint
    def generate(self, step: int, part: int) -> None:
        if self.step != step:
            self.step = pull_weights(self.learner, "policy", into=self.policy)
        torch.manual_seed(hash((self.seed, step, part)))
        prompts = self.policy.prompts(held_out=False)
        prompts = prompts[torch.randint(len(prompts), (self.policy.prompts_per_part,))]
        rollouts = self.policy.sample(prompts.repeat_interleave(GROUP, 0))
        self.learner.add.call_one(step, part, rollouts).get()

    @endpoint
    def evaluate(self) -> str:
        self.step = pull_weights(self.learner, "policy", into=self.policy)
        torch.manual_seed(0)
        rewards = self.policy.sample(self.policy.prompts(held_out=True))[1]
        return f"step {self.step}: held-out reward {rewards.mean():.4f}"


class Restarting:
    """One generator in a proc of its own, which is replaced when it fails."""

    def __init__(self, host: actor.HostMesh, name: str, *arguments: object) -> None:
        self.host, self.name, self.arguments = host, name, arguments
        self.start()

    def start(self) -> None:
        self.procs = self.host.spawn_procs(name=self.name, env={"OMP_NUM_THREADS": "1"})
        self.generator = self.procs.spawn(self.name, Generator, *self.arguments)

    async def call(self, method: str, *arguments: object) -> Any:
        for _ in range(TRIES_MAX):
            try:
                return await getattr(self.generator, method).call_one(*arguments)
            except SupervisionError as error:
                print(f"restarting {self.name}: {error}")
                await self.procs.stop()
                await asyncio.to_thread(self.start)
        raise RuntimeError(f"{self.name} has failed {TRIES_MAX} times in a row")


async def generate(generator: Restarting, step: int, parts: list[int]) -> None:
    for part in parts:
        await generator.call("generate", step, part)


async def train(make_policy: Any, run_dir: str, steps: int) -> None:
    """Keeps no state of its own, since the learner knows what has been done."""
    parser = argparse.ArgumentParser()
    parser.add_argument("seed", type=int, nargs="?", default=0)
    parser.add_argument("--replicas", type=int, default=1)
    parser.add_argument("--shards", type=int, default=1)
    options = parser.parse_args()

    # A generator's failure also ends its next call, and is handled there.
    actor.unhandled_fault_hook = lambda failure: None
    hosts = actor.cluster_hosts()
    learner = hosts.spawn_replicated(
        "learner",
        Learner,
        make_policy,
        options.seed,
        run_dir=f"{run_dir}-{options.seed}",
        replicas=options.replicas,
        shards=options.shards,
    )
    evaluator, *generators = (
        Restarting(hosts.slice(hosts=index % len(hosts)), name, learner, make_policy, options.seed)
        for index, name in enumerate(["evaluator", "generator-0", "generator-1"])
    )

    while True:
        step, missing = await learner.progress.call_one()
        if step >= steps:
            break
        work = [
            generate(generator, step, missing[index :: len(generators)])
            for index, generator in enumerate(generators)
        ]
        if step % 10 == 0:
            work.append(evaluate(evaluator))
        await asyncio.gather(*work)
        await learner.update.call_one()
    await evaluate(evaluator)


async def evaluate(evaluator: Restarting) -> None:
    print(await evaluator.call("evaluate"), flush=True)


if __name__ == "__main__":
    asyncio.run(train(Policy, "runs/grpo", steps=100))
