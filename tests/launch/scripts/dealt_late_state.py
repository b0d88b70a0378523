"""Trains on data with state that a test of the first two batches cannot find.

The first argument names the kind of state, which is a class here. With "plain", the script has no
Tesón. An epoch has six steps of four batches, and `progress.step` counts the steps of all epochs.
"""

import json
import os
import sys
import types

import numpy
import torch
from accelerate import Accelerator
from torch.utils.data import DataLoader

torch.multiprocessing.set_start_method("fork")  # The script has no guard for `__main__`.
SIZE = 48
LARGE = 300_001  # The census reads only a sample of an array with so many elements.
progress = types.SimpleNamespace(step=0)


def row(index):
    return torch.sin(torch.arange(4.0) * index + index)


class Rows(torch.utils.data.Dataset):
    epochs = 1

    def __init__(self):
        self.cache = {}

    def __len__(self):
        return SIZE

    def loader(self):
        return DataLoader(self, batch_size=2, num_workers=int("workers" in sys.argv))

    def begin_step(self):
        pass


class Cached(Rows):
    epochs = 3

    def __getitem__(self, index):
        return self.cache.setdefault(index, row(index))


class Pooled(Rows):
    """With two workers, each entry is read by the worker that has not written it."""

    readers = range(24, SIZE)

    def __getitem__(self, index):
        self.cache.setdefault(index, row(index))
        return row(index) + (self.cache.get(index - 4, 0) if index in self.readers else 0)


class PooledOnce(Pooled):
    readers = range(24, 32)  # The workers compare no batches in this step.


class FourthEpoch(Rows):
    epochs = 4

    def __getitem__(self, index):
        if progress.step < 18:
            return row(index)
        previous = getattr(self, "previous", 0)
        self.previous = row(index)
        return row(index) + previous


class CarryingAhead(Rows):
    previous = 0

    def loader(self):
        return Accelerator(cpu=True).prepare(super().loader())

    def __getitem__(self, index):
        if index < 24:
            return row(index)
        previous, self.previous = self.previous, row(index)
        return row(index) + previous


class Replaced(Rows):
    """The script sets up a mixer after the third step."""

    class Mixer:
        def __init__(self):
            self.seen = []

    mixer = None

    def begin_step(self):
        if progress.step == 2:
            self.mixer = self.Mixer()

    def __getitem__(self, index):
        if not self.mixer:
            return row(index)
        self.mixer.seen.append(index)
        return row(index) / len(self.mixer.seen)


class Hidden(Rows):
    """Its state is in no Python object."""

    def __len__(self):
        return 8 * 200

    def __getitem__(self, index):
        if progress.step < 150:
            return row(index)
        previous = int(os.getenv("PREVIOUS", "0"))
        os.environ["PREVIOUS"] = str(index)
        return row(index) + row(previous)


class Visits(Rows):
    epochs = 2

    def __init__(self):
        self.visits = numpy.zeros(LARGE)

    def __getitem__(self, index):
        self.visits[1 + index % 12] += 1
        return row(index) / self.visits[1 + index % 12]


class Decaying(Rows):
    epochs = 2

    def __init__(self):
        self.rows = torch.stack(list(map(row, range(SIZE)))).repeat(LARGE // SIZE, 1)

    def __getitem__(self, index):
        return self.rows[index % 12].mul_(0.9).clone()


class LateVisits(Visits):
    epochs = 1

    def __getitem__(self, index):
        return super().__getitem__(index) if progress.step >= 2 else row(index)


class Reweighted(Rows):
    """The script changes a large array after Accelerate has read a batch of the next step."""

    def __init__(self):
        self.weights = numpy.ones(LARGE)

    def loader(self):
        return Accelerator(cpu=True).prepare(super().loader())

    def begin_step(self):
        if progress.step == 2:
            self.weights[1:SIZE] = 2

    def __getitem__(self, index):
        return row(index) * self.weights[index]


class Stream(Rows):
    class Indices(torch.utils.data.IterableDataset):
        def __iter__(self):
            return iter(range(SIZE))

    def loader(self):
        return DataLoader(self.Indices(), batch_size=2, collate_fn=self)

    def __call__(self, indices):
        batch = torch.stack(list(map(row, indices)))
        return self.change(batch) if indices[0] >= 24 else batch


class StreamCarrying(Stream):
    previous = 0

    def change(self, batch):
        mixed = batch + type(self).previous
        type(self).previous = batch
        return mixed


class StreamCounting(Stream):
    def change(self, batch):
        self.cache["late"] = self.cache.get("late", 0) + 1
        return batch


class StreamNoisy(Stream):
    def change(self, batch):
        return batch + torch.rand(())


def plain_batched(loader, size):
    group = []
    for batch in loader:
        group.append(batch)
        if len(group) == size:
            yield group
            group = []


def backward(batch):
    loss = (model(batch) - batch.flip(1)).square().mean()
    loss.backward()
    return loss.item()


torch.manual_seed(0)
model = torch.nn.Linear(4, 4)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
losses = []
if "plain" in sys.argv:
    job = types.SimpleNamespace(steps=iter, batched=plain_batched)
    job.accumulate = lambda function, items: list(map(function, items))
else:
    import teson

    job = teson.join()
    job.keep(model=model, optimizer=optimizer, losses=losses)

rows = globals()[sys.argv[1]]()
loader = rows.loader()
for _ in job.steps(range(rows.epochs)):
    for batches in job.steps(job.batched(loader, 4)):
        rows.begin_step()
        losses.append({"loss": sum(job.accumulate(backward, batches))})
        optimizer.step()
        optimizer.zero_grad()
        progress.step += 1
print("RESULT", json.dumps(losses))
