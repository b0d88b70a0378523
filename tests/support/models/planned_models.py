"""Models for python_plan_test.py, which need only torch."""

import torch
from torch import nn

VOCABULARY, WIDTH = 2048, 512


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.up, self.down = nn.Linear(WIDTH, 2 * WIDTH), nn.Linear(2 * WIDTH, WIDTH)

    def forward(self, x):
        return x + self.down(self.up(x).tanh())


class Residual(nn.Module):
    def __init__(self):
        super().__init__()
        self.tokens = nn.Embedding(VOCABULARY, WIDTH)
        self.blocks = nn.Sequential(*(Block() for _ in range(6)))
        self.head = nn.Linear(WIDTH, VOCABULARY, bias=False)

    def forward(self, inputs, targets):
        logits = self.head(self.blocks(self.tokens(inputs))).float()
        return torch.nn.functional.cross_entropy(logits.flatten(0, 1), targets.flatten())


def mostly_frozen():
    """Only the first block is trained, so the backward pass reads all the others."""
    model = Residual().requires_grad_(False)
    model.blocks[0].requires_grad_(True)
    return model
