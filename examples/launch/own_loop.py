"""A hand-written loop that learns to add two digits. `python own_loop.py` runs it in one process,
and `teson launch --replicas 2 own_loop.py` on two workers, with the same result."""

import torch
from torch import nn

import teson

job = teson.join()
torch.manual_seed(0)
model = nn.Sequential(
    nn.Embedding(10, 32), nn.Flatten(), nn.Linear(64, 256), nn.GELU(), nn.Linear(256, 19)
).to(job.device)
model = job.shard(model)  # for --shards
optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 1000)
job.keep(model=model, optimizer=optimizer, scheduler=scheduler)


def train(digits: torch.Tensor) -> float:
    digits = digits.to(job.device)
    loss = nn.functional.cross_entropy(model(digits), digits.sum(1)) / 4
    loss.backward()  # type: ignore[no-untyped-call]
    return loss.item()


for step in job.steps(range(1, 1001)):
    microbatches = torch.randint(10, (4, 16, 2))
    losses = job.accumulate(train, microbatches)  # divided among the workers
    nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()
    scheduler.step()
    optimizer.zero_grad()
    if step % 250 == 0:
        print(f"step {step}: loss {sum(losses):.6f}")
