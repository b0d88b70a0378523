"""Records losses and gradient norms for `teson replay` and `teson launch --check`."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from pathlib import Path

import torch

from teson.launch.runtime import process
from teson.replay import finite_or_none, leave_findings

from .gradients.flat import norm_of_gradients


def of_item(
    number: int, count: int, loss: float, parameters: Iterable[torch.Tensor] | None
) -> None:
    """Records the loss and gradient norm of one of `count` items, right after its backward pass.

    There are no `parameters` if this worker has only a part of the item's gradient."""
    settings = process.worker().settings
    # Each lane sums a consecutive range of items.
    lanes = min(count, settings["batch.lanes"])
    lane = ((number + 1) * lanes - 1) // count
    item = {"lane": lane, "item": number, "loss": finite_or_none(loss)}
    norm = {}
    if parameters is not None:
        norm["gradient_norm"] = finite_or_none(norm_of_gradients(parameters))
    key = f"item-{number}"
    leave_findings(settings, key, lanes={key: item | norm}, samples={key: item})


def of_step(step: int, parameters: Iterable[torch.Tensor]) -> None:
    """Records the norm of `.grad` as the script gets it, for integrations/reference.py."""
    file = Path(process.worker().settings["run_dir"], f"norm-{step}")
    file.write_text(str(norm_of_gradients(parameters)))


def of_parameters(norms: Mapping[str, float]) -> None:
    """Records the gradient norm of each parameter, by its name."""
    parameters = {name: finite_or_none(norm) for name, norm in norms.items()}
    leave_findings(process.worker().settings, "parameters", parameters=parameters)
