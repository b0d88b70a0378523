"""What a script's worker finds in the step that `teson replay` explains."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping

import torch

from teson.launch.runtime import process
from teson.launch.tensor.sharded_tensor import full_tensor
from teson.replay import finite_or_none, leave_findings

from .gradients import exact_norm


def of_item(number: int, count: int, loss: float, parameters: Iterable[torch.Tensor]) -> None:
    """Records the loss and gradient norm of one of `count` items, right after its backward pass."""
    settings = process.worker().settings
    # Each lane sums a consecutive range of items.
    lanes = min(count, settings["batch.lanes"])
    lane = ((number + 1) * lanes - 1) // count
    gradients = (full_tensor(each.grad).to_dense() for each in parameters if each.grad is not None)
    item = {"lane": lane, "item": number, "loss": finite_or_none(loss)}
    norm = {"gradient_norm": finite_or_none(math.hypot(*map(exact_norm, gradients)))}
    key = f"item-{number}"
    leave_findings(settings, key, lanes={key: item | norm}, samples={key: item})


def of_parameters(norms: Mapping[str, float]) -> None:
    """Records the gradient norm of each parameter, by its name."""
    parameters = {name: finite_or_none(norm) for name, norm in norms.items()}
    leave_findings(process.worker().settings, "parameters", parameters=parameters)
