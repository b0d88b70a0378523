"""For `teson launch`: three epochs of four steps, from two loaders and a random generator."""

import random

import exact
import torch
from torch.utils.data import DataLoader
from torchdata.stateful_dataloader import StatefulDataLoader

import teson


def with_noise(rows):
    return torch.stack(rows) + torch.randint(3, (3,))


def forever(loader):
    while True:
        yield from loader


job = teson.join()
torch.manual_seed(0)
model = exact.Model()
optimizer = exact.optimizer_for(model)
workers = {"num_workers": 1, "persistent_workers": True}
shuffled = DataLoader(exact.ROWS, 8, shuffle=True, collate_fn=with_noise, **workers)
stateful = StatefulDataLoader(exact.ROWS, 7, shuffle=True)
job.keep(model=model, optimizer=optimizer, stateful=stateful)
further_rows = forever(stateful)
offsets = random.Random(0)

for _ in job.steps(range(3)):
    for batch in job.steps(shuffled):
        items = [batch, next(further_rows) + offsets.randrange(4)]
        job.accumulate(lambda rows: model(rows)["loss"].backward(), items)
        optimizer.step()
        optimizer.zero_grad()
job.once(lambda: exact.write_result(model))
