"""Trains a convolutional classifier on one worker: `classifier.py teson|peer RUN STEPS`.

BENCH_BLOCKS is its depth.
"""

from __future__ import annotations

import os
import pathlib
import sys

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

BATCH = 32


def make_model() -> nn.Module:
    blocks = [
        nn.Sequential(nn.Conv1d(96, 96, 5, padding=2), nn.GroupNorm(8, 96), nn.GELU())
        for _ in range(2 * int(os.environ["BENCH_BLOCKS"]))
    ]
    return nn.Sequential(*blocks, nn.AdaptiveAvgPool1d(1), nn.Flatten(), nn.Linear(96, 10))


def signals() -> TensorDataset:
    return TensorDataset(torch.randn(1024, 96, 64), torch.randint(10, (1024,)))


def with_teson(run: pathlib.Path, steps: int) -> None:
    import teson

    settings = {"batch.lanes": 1, "train.evaluate_batches": 0, "optimizer.schedule": "constant"}
    teson.train(
        make_model,
        settings,
        loss=nn.functional.cross_entropy,
        data=signals,
        batch_size=BATCH,
        steps=steps,
        run_dir=run,
    )


def with_a_loop(run: pathlib.Path, steps: int) -> None:
    from commands import loop

    model, batches = make_model(), iter(DataLoader(signals(), BATCH, shuffle=True))

    def loss(_: int) -> torch.Tensor:
        inputs, labels = next(batches)
        return nn.functional.cross_entropy(model(inputs), labels)

    torch.set_num_threads(1)  # as on a worker of Tesón
    loop(model, loss, run, steps)


if __name__ == "__main__":
    train = with_teson if sys.argv[1] == "teson" else with_a_loop
    train(pathlib.Path(sys.argv[2]), int(sys.argv[3]))
