"""A module, batches and an optimizer drawn from JOB_SEED, and their training in plain PyTorch.

`python random_jobs.py TESON` trains them both ways in the working folder and compares the results.
"""

import json
import os
import random
import subprocess
import sys
from pathlib import Path

import torch
from torch import nn
from torch.nn import functional

SEED = int(os.environ["JOB_SEED"])
DRAW = random.Random(SEED)
STEPS, WORDS, EXPERTS = 12, 13, 3
METHOD = ("adamw", "sgd", "muon")[SEED % 3]
SHARDS = 2 if SEED % 2 else 1
REPLICAS = 2 if SEED % 4 == 0 else 1
LANES, MICROBATCHES = DRAW.choice((2, 4, 6)), DRAW.randint(1, 3)
ROWS, LENGTH, WIDTH = DRAW.randint(1, 3), DRAW.randint(2, 9), DRAW.choice((6, 8, 20))
RATE, DECAY, CLIP = DRAW.choice((0.003, 0.02)), DRAW.choice((0.1, 0.5)), DRAW.choice((0, 0.3, 5))
TIED, FROZEN, WRAPPED = (DRAW.random() < 0.5 for _ in range(3))
KINDS = [
    DRAW.choice((nn.Tanh, nn.GELU, nn.SiLU, lambda: nn.LayerNorm(WIDTH)))
    for _ in range(DRAW.randint(1, 3))
]
# Class weights make the count a fraction, which only the loss itself knows.
WEIGHTS = torch.linspace(0.001, 0.01, WORDS) if SEED % 5 in (1, 2) else None


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.embed = nn.Embedding(WORDS, WIDTH)
        self.body = nn.Sequential(
            *(part for kind in KINDS for part in (nn.Linear(WIDTH, WIDTH), kind()))
        )
        self.body[0].requires_grad_(not FROZEN)
        self.experts = nn.ModuleList(nn.Linear(WIDTH, WIDTH) for _ in range(EXPERTS))
        self.spare = nn.Parameter(torch.ones(3, 3))
        # As in LoRA, `down` begins with a gradient of zeros, which is not the same as none.
        self.down = nn.Parameter(torch.randn(WIDTH, 2))
        self.up = nn.Parameter(torch.zeros(2, WIDTH))
        self.head = nn.Linear(WIDTH, WORDS)
        if TIED:
            self.head.weight = self.embed.weight

    def forward(self, tokens):
        assert self.training
        hidden = self.body(self.embed(tokens))
        for number, expert in enumerate(self.experts):
            routed = (tokens == number).unsqueeze(-1)
            if routed.any():
                hidden = hidden + routed * expert(hidden)
        return self.head(hidden + hidden @ self.down @ self.up)


def module():
    torch.manual_seed(SEED)
    net = Net().eval()  # as from_pretrained leaves it
    return nn.Sequential(net) if WRAPPED else net


def batch(step, lane, microbatch):
    draw = random.Random(f"{SEED} {step} {lane} {microbatch}")
    tokens = torch.tensor(draw.choices(range(EXPERTS, WORDS), k=draw.randint(1, ROWS) * LENGTH))
    if draw.random() < 1.5 / (LANES * MICROBATCHES):
        tokens[0] = draw.randrange(EXPERTS)
    ignored = draw.choice((0, 0.5, 0.9, 1))
    targets = torch.tensor(
        [-100 if draw.random() < ignored else draw.randrange(WORDS) for _ in tokens]
    )
    if (lane, microbatch) == (step % LANES, 0):
        targets[-1] = 0
    return tokens.view(-1, LENGTH), targets.view(-1, LENGTH)


def loss(logits, targets):
    total = functional.cross_entropy(
        logits.flatten(0, 1), targets.flatten(), WEIGHTS, reduction="sum"
    )
    kept = targets[targets != -100]
    return total / len(kept) if WEIGHTS is None else (total, WEIGHTS[kept].sum())


def optimizers(net):
    matrices = [p for p in net.parameters() if p.dim() > 1]
    others = {"params": [p for p in net.parameters() if p.dim() < 2], "weight_decay": 0}
    shared = {"lr": RATE, "weight_decay": DECAY}
    if METHOD == "sgd":
        return [torch.optim.SGD([{"params": matrices}, others], momentum=0.9, **shared)]
    if METHOD == "adamw":
        return [torch.optim.AdamW([{"params": matrices}, others], betas=(0.9, 0.95), **shared)]
    # This gives torch's Newton-Schulz iteration in fp32. Its releases cast in different ways.
    torch.Tensor.bfloat16, torch.bfloat16 = torch.Tensor.clone, torch.float32
    muon = torch.optim.Muon(matrices, momentum=0.9, adjust_lr_fn="match_rms_adamw", **shared)
    return [muon, torch.optim.AdamW([others], betas=(0.9, 0.95), **shared)]


def train_in_pytorch():
    net, curve = module().train(), []
    steppers = optimizers(net)
    for step in range(STEPS):
        parts = [batch(step, lane, part) for lane in range(LANES) for part in range(MICROBATCHES)]
        inputs, targets = map(torch.cat, zip(*parts))
        net.zero_grad()
        mean = functional.cross_entropy(net(inputs).flatten(0, 1), targets.flatten(), WEIGHTS)
        mean.backward()
        norm = nn.utils.clip_grad_norm_(net.parameters(), CLIP or float("inf"))
        curve.append([mean.item(), norm.item()])
        for optimizer in steppers:
            optimizer.step()
    return net, curve


def train_in_teson(program):
    import teson

    settings = {
        "run.dir": f"run-{SEED}",
        "model.python": sys.executable,
        "model.module": f"{__file__}:module",
        "model.loss": f"{__file__}:loss",
        "data.function": f"{__file__}:batch",
        "batch.lanes": LANES,
        "batch.microbatches": MICROBATCHES,
        "batch.sequences": ROWS,
        "batch.sequence_length": LENGTH,
        "train.steps": STEPS,
        "optimizer.method": METHOD,
        "optimizer.learning_rate": RATE,
        "optimizer.min_ratio": 1,
        "optimizer.weight_decay": DECAY,
        "optimizer.clip_norm": CLIP,
        "cluster.replicas": REPLICAS,
        "cluster.min_replicas": REPLICAS,
        "cluster.shards": SHARDS,
        "cluster.heartbeat_ms": 1000,
        "checkpoint.every": 4,
    }
    Path("job.toml").write_text("".join(f"{k} = {json.dumps(v)}\n" for k, v in settings.items()))
    # The state comes from the other replica, or else from the checkpoint of the first session.
    command = [program, "train", "job.toml"]
    if REPLICAS == 1:
        subprocess.run([*command, "--steps", "7"], check=True)
    subprocess.run(command + ["--inject", "kill:replica=0,step=8"] * (REPLICAS - 1), check=True)
    net = module()
    teson.load(settings["run.dir"], net)
    lines = map(json.loads, Path(settings["run.dir"], "metrics.jsonl").read_text().splitlines())
    return net, [[line["loss"], line["gradient_norm"]] for line in lines]


if __name__ == "__main__":
    (ours, our_curve), (theirs, their_curve) = train_in_teson(sys.argv[1]), train_in_pytorch()
    torch.testing.assert_close(our_curve, their_curve, rtol=1e-4, atol=0)
    # One update too many or too few moves a weight by about RATE.
    torch.testing.assert_close(ours.state_dict(), theirs.state_dict(), rtol=0, atol=RATE / 100)
