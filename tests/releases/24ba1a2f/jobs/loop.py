"""A hand-written loop of six steps, with noise, batch norm, a frozen bias and an average.

A resume checks the data and the frozen bias, so they come from integers, which no CPU rounds.
"""

import json
import pathlib

import torch
from torch import nn
from torch.optim.swa_utils import AveragedModel

import teson

job = teson.join()
torch.manual_seed(0)
inputs = torch.randint(-8, 8, (48, 4)) / 4
data = torch.utils.data.TensorDataset(inputs, inputs.argmax(1))
loader = torch.utils.data.DataLoader(data, batch_size=24, shuffle=True)
layers = nn.Linear(4, 8, bias=False), nn.BatchNorm1d(8), nn.GELU(), nn.Linear(8, 4)
layers[-1].bias = nn.Parameter(torch.arange(4) / 4, requires_grad=False)
model = nn.Sequential(*layers).to(job.device)
average = AveragedModel(model).eval()
model = job.shard(model)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 8)
logged = []
job.keep(model=model, average=average, optimizer=optimizer, scheduler=scheduler, logged=logged)


def train(batch):
    kept = torch.randint(10, batch[0].shape) > 0
    loss = nn.functional.cross_entropy(model(batch[0] * kept), batch[1]) / 4
    loss.backward()
    return loss.item()


@torch.no_grad()
def evaluate(rows):
    return nn.functional.cross_entropy(average(rows), rows.argmax(1))


before = job.map(evaluate, inputs.chunk(3))
for epoch in job.steps(range(3)):
    for rows, labels in job.steps(loader):
        losses = job.accumulate(train, zip(rows.chunk(4), labels.chunk(4)))
        norm = nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        optimizer.step()
        optimizer.zero_grad()
        scheduler.step()
        average.update_parameters(model)
        logged.append({"loss": sum(losses), "norm": float(norm)})
    gain = sum(before) - sum(job.map(evaluate, inputs.chunk(3)))
    logged.append({"epoch": epoch, "gain": float(gain)})
job.once(lambda: pathlib.Path("logged.json").write_text(json.dumps(logged)))
