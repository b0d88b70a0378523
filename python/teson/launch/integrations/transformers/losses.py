"""Lets Trainer test the losses of all workers for NaN without waiting for the GPU each time."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch

from teson.launch.compat import Original
from teson.launch.state.values import map_leaves, on_host


class _MirroredLoss(torch.Tensor):
    """A loss on a GPU, with a copy in host memory for `torch.isnan` and `torch.isinf`.

    Operators on this class return ordinary tensors."""

    original: torch.Tensor
    mirror: torch.Tensor

    @classmethod
    def __torch_function__(
        cls, func: Original, _: object, args: object = (), kwargs: object = None
    ) -> Any:
        def unwrap(leaf: object) -> object:
            if not isinstance(leaf, cls):
                return leaf
            return leaf.mirror if func in (torch.isnan, torch.isinf) else leaf.original

        return func(*map_leaves(unwrap, args), **map_leaves(unwrap, kwargs or {}))


def mirrored(losses: list[Any]) -> list[Any]:
    """Returns what `training_step` hands to Trainer's loop in the place of `losses`."""
    if not all(type(each) is torch.Tensor and each.is_cuda for each in losses):
        return losses
    wrapped = [each.as_subclass(_MirroredLoss) for each in losses]
    for each, original, mirror in zip(wrapped, losses, on_host(losses)):
        each.original = original
        each.mirror = mirror
    return wrapped


class Losses:
    """The losses of a step's microbatches that the Trainer's loop has yet to ask for."""

    def __init__(self, losses: Sequence[Any] = (), may_skip: bool = False) -> None:
        """If the loop `may_skip` most losses, they are mirrored only once it asks for a second."""
        self._losses = list(losses)
        self._next = 0
        self._mirrored = 0  # the number of first losses that are mirrored or skipped
        self._may_skip = may_skip

    def __len__(self) -> int:
        return len(self._losses) - self._next

    def peek(self, count: int) -> list[Any]:
        return self._losses[self._next : self._next + count]

    def skip(self, count: int) -> None:
        self._next += count

    def pop(self) -> Any:
        """Returns the next loss."""
        index = self._next
        if index >= self._mirrored:
            self._mirrored = 1 if self._may_skip and not index else len(self._losses)
            self._losses[index : self._mirrored] = mirrored(self._losses[index : self._mirrored])
        self._next += 1
        return self._losses[index]
