"""Trains once for each argument, which names a way for data to depend on more than its indices.

With "plain", the script has no Tesón. An epoch has six steps of four batches.
"""

import json
import sys
import types

import torch
from accelerate import Accelerator
from accelerate.utils import send_to_device
from torch.utils._pytree import tree_map
from torch.utils.data import DataLoader

torch.multiprocessing.set_start_method("fork")  # The script has no guard for `__main__`.
kinds = [each for each in sys.argv[1:] if each != "plain"]
is_plain = "plain" in sys.argv
SIZE = 48


def row(index):
    return torch.sin(torch.arange(4.0) * index + index)


class Rows(torch.utils.data.Dataset):
    def __init__(self, kind):
        self.kind = kind
        self.epoch = 0
        self.buffer = []
        self.slots = {}
        self.ratio = torch.ones(())
        self.weights = [1.0, 1.0]
        self.transform = torch.nn.Hardtanh()

    def __len__(self):
        return SIZE

    def __getitem__(self, index):
        value = row(index)
        if self.kind == "mosaic" or (self.kind == "late_mosaic" and self.epoch):
            self.buffer.append(value)
            return value + self.buffer[-20] if len(self.buffer) >= 20 else value
        if self.kind == "mixup":
            other = self.slots.get(index % 5) if self.epoch else 0
            self.slots[index % 5] = value
            return value + other
        if self.kind == "pooled":
            self.slots.setdefault(index, value)
            return value + self.slots.get(index - 6, 0)
        return self.transform(value) * self.ratio * self.weights[0]


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(range(SIZE))

    def __len__(self):
        return SIZE


class Collator:
    def __init__(self, kind):
        self.kind = kind
        self.vocabulary = {}
        self.longest = 1 if "late" in kind else 0

    def __call__(self, indices):
        if self.kind.endswith("vocabulary"):
            ids = [self.vocabulary.setdefault(each, len(self.vocabulary)) for each in indices]
            return torch.stack(list(map(row, ids)))
        # The first two batches have the same length, and each later step has a longer one.
        self.longest = max(self.longest, 1 + indices[0] // 8 * (indices[0] % 8 == 0))
        return torch.stack(list(map(row, indices))) * min(self.longest, 9)


class Curriculum(torch.utils.data.Sampler):
    def __init__(self, progress):
        self.progress = progress

    def __len__(self):
        return SIZE

    def __iter__(self):
        return ((index + 5 * self.progress.step) % SIZE for index in range(SIZE))


def make_loader(kind, rows, progress):
    if kind.endswith(("vocabulary", "longest")):
        source = Stream() if kind.startswith("stream") else range(SIZE)
        return DataLoader(source, batch_size=2, collate_fn=Collator(kind))
    if kind == "curriculum":
        return DataLoader(rows, batch_size=2, sampler=Curriculum(progress), num_workers=1)
    loader = DataLoader(rows, batch_size=2)
    return Accelerator(cpu=True).prepare(loader) if kind == "in_place" else loader


def plain_batched(loader, size):
    group = []
    for batch in loader:
        group.append(batch)
        if len(group) == size:
            yield group
            group = []


def plain_map(function, items):
    return list(map(function, items))


torch.manual_seed(0)
model = torch.nn.Linear(4, 4)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
losses = []
if is_plain:
    job = types.SimpleNamespace(steps=iter, batched=plain_batched, once=lambda f: f())
    job.accumulate = job.map = plain_map
else:
    import teson

    job = teson.join()
    job.keep(model=model, optimizer=optimizer, losses=losses)


def loss_of(batch):
    return (model(batch) - batch.flip(1)).square().mean()


def backward(batch):
    loss = loss_of(batch)
    loss.backward()
    return loss.item()


def step(kind, batches):
    losses.append({"kind": kind, "loss": sum(job.accumulate(backward, batches))})
    optimizer.step()
    optimizer.zero_grad()


def train(kind):
    rows = Rows(kind)
    progress = types.SimpleNamespace(step=0)
    loader = make_loader(kind, rows, progress)
    for epoch in job.steps(range(2)):
        rows.epoch = epoch
        for number, batches in job.steps(enumerate(job.batched(loader, 4))):
            progress.step = number + 1
            if kind == "in_place":
                rows.ratio.fill_(1 + number / 4)
                rows.weights[0] = 1 - number / 8
                rows.transform.max_val = 0.9 - number / 10
            if kind == "rebuilt":
                doubled = tree_map(lambda each: 2 * each, batches)
                batches.sort(key=lambda each: each.sum().item())
                batches = send_to_device(batches, "cpu") + doubled
            step(kind, batches)


def train_on_next(kind):
    """The loop yields no batches, so they have no load round before the script gets them."""
    loader = DataLoader(Rows(kind), batch_size=2)
    for number in job.steps(range(6)):
        batches = [row(number + each).expand(2, 4) for each in range(4)]
        if kind == "leader_reads":
            batches = next(iter(job.batched(loader, 4)))
            total = job.once(lambda batches=batches: sum(x.sum().item() for x in batches))
            losses.append({"kind": kind, "loss": total})
        step(kind, batches)
        for chunk in job.batched(loader, 12) if kind == "evaluated" else ():
            total = sum(job.map(lambda batch: loss_of(batch).item(), chunk))
            losses.append({"kind": kind, "loss": total})


for kind in kinds:
    train_on_next(kind) if kind in ("leader_reads", "evaluated") else train(kind)
print("RESULT", json.dumps(losses))
