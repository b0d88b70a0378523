"""Python modules for `teson train`."""

from torch import nn
from torch.nn import functional


def hugging_face():
    from llama import llama

    return llama()


class Pooling(nn.Module):
    """The backward pass of adaptive pooling has no deterministic kernel on GPUs."""

    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(512, 49)
        self.head = nn.Linear(25, 512)

    def forward(self, tokens):
        images = self.embedding(tokens).unflatten(-1, (7, 7))
        return self.head(functional.adaptive_avg_pool2d(images, 5).flatten(-2))


def loss(logits, targets):
    return functional.cross_entropy(logits.flatten(0, 1), targets.flatten())
