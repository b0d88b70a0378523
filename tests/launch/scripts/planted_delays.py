"""A loop with a slow layer and a slow loader. With `own`, it profiles each step itself."""

import os
import sys
import time

import torch

import teson

DELAY = float(os.environ.get("DELAY", 0))


class Slow(torch.nn.Linear):
    def forward(self, inputs):
        time.sleep(DELAY)
        return super().forward(inputs)


class Samples(torch.utils.data.Dataset):
    def __len__(self):
        return 1 << 16

    def __getitem__(self, index):
        time.sleep(2 * DELAY)
        return torch.full((4,), index / 100).sin()


job = teson.join()
torch.manual_seed(0)
model = torch.nn.Sequential()
for name, layer in {"first": torch.nn.Linear, "planted": Slow, "last": torch.nn.Linear}.items():
    model.add_module(name, layer(4, 4))
optimizer = torch.optim.AdamW(model.parameters())
job.keep(model=model, optimizer=optimizer)


def backward(batch):
    model(batch).square().mean().backward()


for batches in job.steps(job.batched(torch.utils.data.DataLoader(Samples()), 2)):
    if "own" in sys.argv:
        with torch.profiler.profile() as profiler:
            job.accumulate(backward, batches)
        profiler.export_chrome_trace(f"trace-rank{os.environ.get('RANK', 0)}.json")
    else:
        job.accumulate(backward, batches)
    optimizer.step()
    optimizer.zero_grad()
