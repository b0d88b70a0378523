"""A noisy regression with wrong targets in step 45."""

from __future__ import annotations

import torch

import teson

job = teson.join()
torch.manual_seed(1)
model = torch.nn.Linear(8, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
job.keep(model=model, optimizer=optimizer)


def train(scale: float) -> float:
    inputs = torch.randn(16, 8)
    targets = scale * (inputs[:, :1] + torch.randn(16, 1))
    loss = torch.nn.functional.mse_loss(model(inputs), targets)
    loss.backward()
    return loss.item()


for step in job.steps(range(1, 201)):
    job.accumulate(train, [1, 30 if step == 45 else 1])
    torch.nn.utils.clip_grad_norm_(model.parameters(), 1)
    optimizer.step()
    optimizer.zero_grad()
