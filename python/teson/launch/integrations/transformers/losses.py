"""Lets Trainer test the losses of all workers for NaN without waiting for the GPU each time."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch

from teson.launch.compat import Original
from teson.launch.state.values import map_leaves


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


class Losses:
    """The losses of a step's microbatches that the Trainer's loop has yet to ask for."""

    def __init__(self, losses: Sequence[Any] = (), numbers: Sequence[float] = ()) -> None:
        """`numbers` has the value of each loss, or is empty."""
        self._losses = list(losses)
        self._numbers = numbers
        self._next = 0

    def __len__(self) -> int:
        return len(self._losses) - self._next

    def peek(self, count: int) -> list[Any]:
        return self._losses[self._next : self._next + count]

    def skip(self, count: int) -> None:
        self._next += count

    def pop(self) -> Any:
        """Returns what `training_step` hands to the Trainer's loop for the next loss."""
        index = self._next
        self._next += 1
        loss = self._losses[index]
        if not (self._numbers and type(loss) is torch.Tensor and loss.is_cuda and not loss.ndim):
            return loss
        mirrored = loss.as_subclass(_MirroredLoss)
        mirrored.original = loss
        mirrored.mirror = torch.tensor(self._numbers[index], dtype=torch.float64, device="cpu")
        return mirrored
