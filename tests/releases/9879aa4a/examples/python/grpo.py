"""Teaches a small transformer to reverse digits, from rewards alone, with GRPO (arXiv:2402.03300).

    teson run examples/python/grpo.py [SEED]

Kill any process, or a host if there is a spare: the run goes on, and ends with the same reward.
"""

from __future__ import annotations

import asyncio
import collections
import sys
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from teson import actor
from teson.actor import Actor, ActorError, SupervisionError, endpoint
from teson.spmd import setup_torch_elastic_env

STEPS, PROMPTS, GROUP, DIGITS, WIDTH = 100, 16, 8, 3, 32
TRIES_MAX = 5
ALL = torch.cartesian_prod(*[torch.arange(10)] * DIGITS)
HELD_OUT, TRAINING = ALL[::7], ALL[torch.arange(len(ALL)) % 7 != 0]


class Policy(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.embed, self.place = nn.Embedding(10, WIDTH), nn.Embedding(2 * DIGITS, WIDTH)
        self.block = nn.TransformerEncoderLayer(WIDTH, 4, 2 * WIDTH, dropout=0, batch_first=True)
        self.head = nn.Linear(WIDTH, 10)

    def forward(self, tokens: Tensor) -> Tensor:
        mask = nn.Transformer.generate_square_subsequent_mask(tokens.shape[1])
        hidden = self.block(self.embed(tokens) + self.place.weight[: len(mask)], mask)
        return torch.log_softmax(self.head(hidden), -1)


class PolicyHolder(Actor):
    """The trainer is rank 0 of a process group, and the generators are its other ranks."""

    def __init__(self) -> None:
        self.policy = Policy()

    @endpoint
    def sync_weights(self) -> None:
        if not dist.is_initialized():
            dist.init_process_group("gloo")  # With "nccl", weights go from GPU to GPU.
        for tensor in self.policy.state_dict().values():
            dist.broadcast(tensor, src=0)


class Trainer(PolicyHolder):
    def __init__(self, seed: int, checkpoint: Any) -> None:
        torch.manual_seed(seed)
        super().__init__()
        self.optimizer = torch.optim.Adam(self.policy.parameters(), lr=5e-3)
        if checkpoint:
            self.policy.load_state_dict(checkpoint[0])
            self.optimizer.load_state_dict(checkpoint[1])

    @endpoint
    def update(self, rollouts: list[tuple[Tensor, Tensor]]) -> Any:
        """With one update per batch, GRPO's clipping never applies. There is no KL penalty."""
        tokens, rewards = map(torch.cat, zip(*rollouts))
        spread, mean = torch.std_mean(rewards.view(-1, GROUP), 1, keepdim=True)
        advantages = (rewards.view(-1, GROUP) - mean) / (spread + 1e-4)
        log_probs = self.policy(tokens[:, :-1])[:, -DIGITS:].gather(2, tokens[:, -DIGITS:, None])
        self.optimizer.zero_grad()
        (-log_probs * advantages.view(-1, 1, 1)).mean().backward()
        self.optimizer.step()
        return self.policy.state_dict(), self.optimizer.state_dict()


class Generator(PolicyHolder):
    @torch.no_grad()
    def sample(self, tokens: Tensor) -> tuple[Tensor, Tensor]:
        """Returns the completed prompts, and as rewards their fractions of correct digits."""
        for _ in range(DIGITS):
            tokens = torch.cat([tokens, self.policy(tokens)[:, -1].exp().multinomial(1)], 1)
        return tokens, (tokens[:, DIGITS:] == tokens[:, :DIGITS].flip(1)).float().mean(1)

    @endpoint
    def generate(self, seed: int) -> tuple[Tensor, Tensor]:
        torch.manual_seed(1000 * seed + actor.current_rank().rank)
        prompts = TRAINING[torch.randint(len(TRAINING), (PROMPTS,))]
        return self.sample(prompts.repeat_interleave(GROUP, 0))

    @endpoint
    def evaluate(self) -> float:
        torch.manual_seed(0)
        return self.sample(HELD_OUT)[1].mean().item()


class Driver:
    """Keeps the checkpoint. A process group does not survive a rank, so all restart together."""

    def __init__(self, seed: int) -> None:
        self.seed = seed
        self.step = 0
        self.checkpoint = None

    def run(self, hosts: actor.HostMesh) -> None:
        per_host = {"cpus": 3 if len(hosts) == 1 else 2}
        failures: collections.Counter[int] = collections.Counter()
        while self.step <= STEPS:
            procs = hosts.spawn_procs(per_host, name="ranks", env={"OMP_NUM_THREADS": "1"})
            try:
                self.train(procs.flatten("rank"))
            except (ActorError, SupervisionError) as error:
                failures[self.step] += 1
                if failures[self.step] == TRIES_MAX:
                    raise
                print(f"restarting: {error}")
            procs.stop().get()

    def train(self, procs: actor.ProcMesh) -> None:
        setup_torch_elastic_env(procs)
        trainer = procs.slice(rank=0).spawn("trainer", Trainer, self.seed, self.checkpoint)
        generators = procs.slice(rank=slice(1, None)).spawn("generators", Generator)
        while self.step <= STEPS:
            asyncio.run(sync_weights(trainer, generators))
            if self.step % 10 == 0:
                print(f"step {self.step}: held-out reward {generators.evaluate.choose().get():.4f}")
            rollouts = generators.generate.call(1000 * self.seed + self.step).get()
            self.checkpoint = trainer.update.call_one(rollouts.values()).get()
            self.step += 1


async def sync_weights(*meshes: PolicyHolder) -> None:
    """Fails as soon as any rank does, since the others would wait for that rank."""
    await asyncio.gather(*(mesh.sync_weights.call() for mesh in meshes))


if __name__ == "__main__":
    # A failure also ends one of the driver's calls, and is handled there.
    actor.unhandled_fault_hook = lambda failure: None
    Driver(seed=int(sys.argv[1]) if len(sys.argv) > 1 else 0).run(actor.cluster_hosts())
