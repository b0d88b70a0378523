"""A loop whose loader workers come from a fork server, as they do by default since Python 3.14.

The server imports this file again, and so repeats all that lies outside the guard."""

import json
import sys
from pathlib import Path

import torch
from torch.utils.data import DataLoader, Dataset

import teson

job = teson.join()
Path("out").mkdir(exist_ok=True)


class Rows(Dataset):
    def __init__(self):
        self.rows = torch.randn(32, 4)

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        return self.rows[index] + torch.rand(4)


def main():
    torch.manual_seed(0)
    model = torch.nn.Linear(4, 4)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
    job.keep(model=model, optimizer=optimizer)
    workers = {"persistent_workers": "persistent" in sys.argv, "num_workers": 1}
    loader = DataLoader(Rows(), 4, shuffle=True, multiprocessing_context="forkserver", **workers)
    for _ in job.steps(range(2)):
        for batches in job.steps(job.batched(loader, 2)):
            job.accumulate(lambda rows: (model(rows) - rows).square().mean().backward(), batches)
            optimizer.step()
            optimizer.zero_grad()
    weights = [{"weight": each} for each in model.weight.flatten().tolist()]
    Path("out/result.json").write_text(json.dumps(weights))


if __name__ == "__main__":
    main()
