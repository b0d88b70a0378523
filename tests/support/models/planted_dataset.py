"""A regression whose data set has one wrong target."""

import os
import time

import torch
from torch import nn


class Points(torch.utils.data.Dataset):
    def __len__(self):
        return 10_000

    def __getitem__(self, index):
        time.sleep(4 * (os.environ.get("SLOW_INDEX") == str(index)))
        point = torch.randn(8, generator=torch.Generator().manual_seed(index))
        return point, torch.tensor(1000.0) if index == 4321 else point.sum()


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(8, 32), nn.Linear(32, 1))

    def forward(self, points, targets):
        return nn.functional.mse_loss(self.layers(points)[:, 0], targets)


def bigrams():
    """A language model that torch.export can capture."""
    return nn.Sequential(nn.Embedding(512, 16), nn.Linear(16, 512))
