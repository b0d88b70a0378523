"""Each module has a bias of two dimensions, which train.version = 1 decays and 2 does not."""

import torch
from torch import nn
from torch.utils.data import TensorDataset


class Bigram(nn.Module):
    def __init__(self):
        super().__init__()
        self.embed = nn.Embedding(280, 4).requires_grad_(False)
        self.bias = nn.Parameter(torch.ones(1, 4))
        self.head = nn.Linear(4, 280)

    def forward(self, tokens):
        return self.head(self.embed(tokens).tanh() + self.bias)


def next_token_loss(logits, targets):
    return nn.functional.cross_entropy(logits.flatten(0, 1), targets.flatten())


class Classifier(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(2, 8), nn.BatchNorm1d(8), nn.GELU(), nn.Linear(8, 2))
        self.bias = nn.Parameter(torch.tensor([[2.0, -2.0]]))

    def forward(self, points):
        return self.layers(points) + self.bias


def points():
    places = torch.arange(200.0).view(100, 2).sin()
    return TensorDataset(places, (places.prod(1) > 0).long())
