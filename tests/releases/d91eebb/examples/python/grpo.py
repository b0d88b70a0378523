"""Teaches a small transformer to reverse digits, from rewards alone, with GRPO (arXiv:2402.03300).

    teson run examples/python/grpo.py [SEED]

Kill any generator, the trainer or the evaluator: the run goes on, and ends with the same reward.
"""

from __future__ import annotations

import sys
from typing import Any

import torch
from torch import Tensor, nn

from teson import actor
from teson.actor import Actor, ActorError, MeshFailure, SupervisionError, endpoint

STEPS, PROMPTS, GROUP, DIGITS, WIDTH = 100, 16, 8, 3, 32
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


class Trainer(Actor):
    def __init__(self, seed: int, checkpoint: Any) -> None:
        torch.manual_seed(seed)
        self.policy = Policy()
        self.optimizer = torch.optim.Adam(self.policy.parameters(), lr=5e-3)
        if checkpoint:
            self.policy.load_state_dict(checkpoint[0])
            self.optimizer.load_state_dict(checkpoint[1])

    @endpoint
    def weights(self) -> dict[str, Tensor]:
        return self.policy.state_dict()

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


class Sampler(Actor):
    def __init__(self) -> None:
        self.policy = Policy().requires_grad_(False)

    def sample(self, trainer: Trainer, tokens: Tensor) -> tuple[Tensor, Tensor]:
        """Returns the completed prompts, and as rewards their fractions of correct digits."""
        self.policy.load_state_dict(trainer.weights.call_one().get())
        for _ in range(DIGITS):
            tokens = torch.cat([tokens, self.policy(tokens)[:, -1].exp().multinomial(1)], 1)
        return tokens, (tokens[:, DIGITS:] == tokens[:, :DIGITS].flip(1)).float().mean(1)

    @endpoint
    def generate(self, trainer: Trainer, seed: int) -> tuple[Tensor, Tensor]:
        torch.manual_seed(1000 * seed + actor.current_rank().rank)
        prompts = TRAINING[torch.randint(len(TRAINING), (PROMPTS,))]
        return self.sample(trainer, prompts.repeat_interleave(GROUP, 0))

    @endpoint
    def evaluate(self, trainer: Trainer) -> float:
        torch.manual_seed(0)
        return self.sample(trainer, HELD_OUT)[1].mean().item()


class Driver(Actor):
    """Owns the three meshes, and the checkpoint from which a new trainer starts."""

    def __init__(self, hosts: actor.HostMesh, seed: int) -> None:
        self.seed, self.checkpoint = seed, None
        self.places = {
            "trainer": (hosts.slice(hosts=0), 1),
            "generators": (hosts, 2 if len(hosts) == 1 else 1),
            "evaluator": (hosts.slice(hosts=-1), 1),
        }
        self.roles = {role: self.start(role) for role in self.places}

    def start(self, role: str) -> tuple[actor.ProcMesh, Any]:
        hosts, count = self.places[role]
        procs = hosts.spawn_procs({"cpus": count}, name=role, env={"OMP_NUM_THREADS": "1"})
        if role == "trainer":
            return procs, procs.spawn(role, Trainer, self.seed, self.checkpoint)
        return procs, procs.spawn(role, Sampler)

    def __supervise__(self, failure: MeshFailure) -> bool:
        for role, (procs, actors) in self.roles.items():
            if failure.mesh in (procs, actors):
                print(f"restarting: {failure}")
                procs.stop()
                self.roles[role] = self.start(role)
        return True

    @endpoint
    def run_step(self, step: int) -> bool:
        """Returns False if a process died. Only the last call changes state: a retry is safe."""
        trainer, generators, evaluator = (actors for _, actors in self.roles.values())
        try:
            if step % 10 == 0:
                print(
                    f"step {step}: held-out reward {evaluator.evaluate.call_one(trainer).get():.4f}"
                )
            rollouts = generators.generate.call(trainer, 1000 * self.seed + step).get()
            self.checkpoint = trainer.update.call_one(rollouts.values()).get()
        except (ActorError, SupervisionError) as error:
            if isinstance(error, ActorError) and not isinstance(error.exception, SupervisionError):
                raise
            return False
        return True


if __name__ == "__main__":
    seed = int(sys.argv[1]) if len(sys.argv) > 1 else 0
    driver = actor.this_proc().spawn("driver", Driver, actor.cluster_hosts(), seed)
    step = 0
    while step <= STEPS:
        step += driver.run_step.call_one(step).get()
