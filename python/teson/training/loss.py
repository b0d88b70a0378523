"""Turns a user's loss into a sum and a count, so that microbatches add up to the whole batch."""

from __future__ import annotations

import math
from collections.abc import Mapping
from numbers import Real

import torch

IGNORE_INDEX = -100


def count_targets(targets: object, default: int) -> torch.Tensor:
    """The number of targets that a mean loss is taken to be over."""
    if isinstance(targets, Mapping):
        targets = targets.get("labels")
    if not isinstance(targets, torch.Tensor) or targets.numel() == 0:
        return torch.full((), default)
    if not targets.is_signed() or targets.is_floating_point():
        return torch.full((), targets.numel())
    return (targets != IGNORE_INDEX).sum()


def _loss_among_outputs(outputs: object) -> object:
    """Finds the loss in nanoGPT's (logits, loss), and in transformers' (loss, logits, …)."""
    tensors = [x for x in outputs if torch.is_tensor(x)] if isinstance(outputs, tuple) else []
    numbers = [x for x in tensors if x.numel() == 1]
    if len(numbers) != 1 or len(tensors) < 2:
        return outputs
    # Otherwise it is a count, beside a loss that was not summed.
    return numbers[0] if numbers[0].requires_grad or not torch.is_grad_enabled() else outputs


def sum_and_count(
    loss: object, targets: torch.Tensor, source: str
) -> tuple[torch.Tensor, torch.Tensor]:
    """`loss` is a mean over `targets` targets, or a pair of sum and count. `source` returned it.

    This reads no tensor's value, so torch.export can trace it.
    """
    loss = _loss_among_outputs(loss)
    if isinstance(loss, torch.Tensor) and loss.numel() == 1:
        return loss.float() * targets, targets
    if isinstance(loss, tuple) and len(loss) == 2:
        total, count = loss
        if isinstance(count, Real):
            count = torch.full((), float(count), dtype=torch.float64)
        is_count = isinstance(count, torch.Tensor) and count.numel() == 1
        if isinstance(total, torch.Tensor) and total.numel() == 1 and is_count:
            if not count.requires_grad:
                return total.float(), count
    raise TypeError(
        f"{source} must return the mean loss as a tensor of one number, found {describe(loss)}; "
        "a pair of the summed loss and a count that needs no gradient is accepted too"
    )


def count_value(count: torch.Tensor) -> float:
    value = float(count)
    if not 0 <= value < math.inf:
        raise ValueError(f"the loss returned the count {count.item()}; expected 0 or more")
    return value


def describe(value: object) -> str:
    if isinstance(value, torch.Tensor):
        return f"a tensor of shape {tuple(value.shape)}"
    return type(value).__name__
