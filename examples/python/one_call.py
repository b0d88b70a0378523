"""Trains a classifier on a Dataset with FSDP, without a configuration file.

python examples/python/one_call.py            # two workers; rerun to resume
python examples/python/one_call.py --debug    # the same losses in this process
"""

from __future__ import annotations

import sys

import torch
from torch import nn
from torch.utils.data import TensorDataset

import teson


def make_model() -> nn.Module:
    return nn.Sequential(
        nn.Linear(2, 64), nn.GELU(), nn.Linear(64, 64), nn.GELU(), nn.Linear(64, 3)
    )


def spirals() -> TensorDataset:
    """Points on three arms. Every worker seeds torch alike before it calls this."""
    arms, radius = torch.randint(3, (4000,)), torch.rand(4000)
    angle = 2 * torch.pi * arms / 3 + 4 * radius + 0.2 * torch.randn(4000)
    return TensorDataset(radius[:, None] * torch.stack([angle.cos(), angle.sin()], 1), arms)


if __name__ == "__main__":
    summary = teson.train(
        make_model,
        loss=nn.functional.cross_entropy,
        data=spirals,
        epochs=5,
        batch_size=128,
        learning_rate=1e-2,
        shards=2,
        debug="--debug" in sys.argv,
    )
    print(f"validation loss: {summary['val_loss']:.4f}")
