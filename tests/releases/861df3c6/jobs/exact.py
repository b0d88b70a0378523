"""A model and data of small binary fractions. No CPU rounds them, so all give the same bits."""

import json
import os
import pathlib
import signal

import torch

ROWS = (torch.arange(96.0) ** 2 % 13 - 6).view(32, 3)


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.tensor([9.0, -7.0, 5.0]))

    def forward(self, rows):
        return {"loss": ((rows * self.weight).sum(1) - 3).abs().sum()}


def optimizer_for(model):
    return torch.optim.SGD(model.parameters(), lr=1 / 32, momentum=0.5)


def die_if_asked(step):
    if os.environ.get("DIES_IN_STEP") == str(step) and os.environ["RANK"] == "1":
        signal.raise_signal(signal.SIGKILL)


def write_result(model):
    pathlib.Path("result.json").write_text(json.dumps(model.weight.tolist()))
