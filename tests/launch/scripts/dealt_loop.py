"""A loop over `job.batched` whose data set counts its loads. With "plain", it has no Tesón.

An epoch has 22 batches, so its last step has two.
"""

import json
import os
import random
import sys

import torch
from torch.utils.data import DataLoader

torch.multiprocessing.set_start_method("fork")  # The script has no guard for `__main__`.
kinds = set(sys.argv[1:])
tally = os.open(f"loads.{os.getpid()}", os.O_WRONLY | os.O_CREAT)


class Rows(torch.utils.data.Dataset):
    def __init__(self, size):
        self.rows = torch.randn(size, 4)
        self.shown = 4

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        os.write(tally, b".")
        noise = random.random() if "augmented" in kinds else 0
        return self.rows[index] * (torch.arange(4) < self.shown) + noise


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(rows.rows)

    def __len__(self):
        return len(rows)


torch.manual_seed(0)
model = torch.nn.Linear(4, 4)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
rows = Rows(88)
workers = {"num_workers": 2 * ("workers" in kinds), "persistent_workers": "persistent" in kinds}
loader = DataLoader(rows, batch_size=4, shuffle=True, **workers)
if "stream" in kinds:
    loader = DataLoader(Stream(), batch_size=4, **workers)
validation = DataLoader(Rows(30), batch_size=4, **workers)
if "prepared" in kinds:
    from accelerate import Accelerator

    loader, validation = Accelerator(cpu=True).prepare(loader, validation)


def loss_of(batch):
    return (model(batch) - batch.flip(1)).square().mean()


def backward(batch):
    loss_of(batch).backward()


def groups():
    group = []
    for number, batch in enumerate(loader, 1):
        group.append(batch)
        if len(group) == 4 or number == len(loader):
            yield group
            group = []


def each(function, items):
    return list(map(function, items))


if "plain" in kinds:
    steps, accumulate, evaluate = iter, each, each
else:
    import teson

    job = teson.join()
    job.keep(model=model, optimizer=optimizer)
    steps, accumulate, evaluate = job.steps, job.accumulate, job.map

for _ in steps(range(2)):
    if "whole" in kinds:  # Each batch of the loader is a step.
        source = loader
    else:
        source = groups() if "plain" in kinds else job.batched(loader, 4)
    for step, value in steps(enumerate(source)):
        batches = value.chunk(2) if "whole" in kinds else value
        if "schedule" in kinds:
            rows.shown = 1 + step % 4
        if "reading" in kinds:
            optimizer.param_groups[0]["lr"] = torch.cat(batches).abs().mean().item() / 10
        for _ in steps(range(2)) if "nested" in kinds else [0]:
            accumulate(backward, batches)
            optimizer.step()
            optimizer.zero_grad()
with torch.no_grad():
    losses = evaluate(lambda batch: loss_of(batch).item(), validation)
print("RESULT", json.dumps([{"loss": loss} for loss in losses]))
