"""Models as a user writes them, for python_test.py."""

import contextlib
import os
import sys
import threading

import torch
import torch.nn.functional as F
from torch import nn


class Net(nn.Module):
    """A recurrent language model with a tied weight."""

    def __init__(self, dropout=0.0, norm=nn.LayerNorm):
        super().__init__()
        self.embed = nn.Embedding(512, 32)
        self.mix = nn.GRU(32, 32, batch_first=True)
        self.norm = norm(32)
        self.drop = nn.Dropout(dropout)
        self.head = nn.Linear(32, 512, bias=False)
        self.head.weight = self.embed.weight

    def forward(self, tokens):
        hidden, _ = self.mix(self.embed(tokens))
        return self.head(self.drop(self.norm(hidden)))


def loss(logits, targets):
    return F.cross_entropy(logits.flatten(0, 1), targets.flatten())


class PerFeature(nn.BatchNorm1d):
    def forward(self, x):
        return super().forward(x.transpose(1, 2)).transpose(1, 2)


def with_everything():
    return Net(dropout=0.1, norm=PerFeature)


def compiled():
    net = with_everything()
    net.compile()
    return net


class Guesses(Net):
    """Knows nothing, and learns nothing."""

    def forward(self, tokens):
        return super().forward(tokens) * 0


def hangs_once():
    """The first worker that builds it waits for something that never comes."""
    if not sys.argv[0].endswith("worker.py"):  # the check before the start
        return Net()
    with contextlib.suppress(FileExistsError):
        open(os.environ["HUNG"], "x").close()
        threading.Event().wait()
    return Net()


class Raises(Net):
    """Fails in the fifth step, whoever computes it: a batch norm counts the steps before."""

    def __init__(self):
        super().__init__(norm=PerFeature)

    def forward(self, tokens):
        if self.norm.num_batches_tracked == 4:
            raise ValueError("no more of this")
        return super().forward(tokens)


class Remembers(Net):
    """What it computes depends on what it has computed."""

    def forward(self, tokens):
        self.passes = getattr(self, "passes", 0) + 1
        return super().forward(tokens) * self.passes


class KeepsAView(Net):
    """The transposed weight that it uses is not the parameter that is trained."""

    def __init__(self):
        super().__init__()
        self.table = self.embed.weight.detach().t()

    def forward(self, tokens):
        return super().forward(tokens) + self.table.sum()


class Counts(Net):
    """Scales what it gives by how often it was called."""

    def __init__(self):
        super().__init__()
        self.register_buffer("calls", torch.zeros(1))

    def forward(self, tokens):
        if self.training:
            self.calls = self.calls + 1
        return super().forward(tokens) * (1 + self.calls / 100)


class Untidy(Net):
    """Prints, starts a thread, and throws gradients away that nobody needs yet."""

    def forward(self, tokens):
        print("on with", tokens.shape)
        if not hasattr(self, "thread"):
            self.thread = threading.Thread(target=threading.Event().wait)
            self.thread.start()
        self.zero_grad(set_to_none=True)
        return super().forward(tokens)
