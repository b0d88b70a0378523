"""A module with its loss, as one function from a batch to a summed loss and a count."""

from __future__ import annotations

from typing import Any, Callable

import torch

from teson.engine import enter_train_mode, load, seed_all
from teson.loss import IGNORE_INDEX, count_targets, sum_and_count

from . import Settings

TRANSFORMERS_MODULE = "teson.hf:causal_lm"  # job::transformers_module


def has_corpus(settings: Settings) -> bool:
    return not settings["data.function"] and not settings["data.dataset"]


def build_module(settings: Settings) -> torch.nn.Module:
    """Calls model.module with the run's seed, and returns the result in train mode."""
    seed_all(settings["train.seed"] % 2**32)
    name = settings["model.module"]
    module = load(name)(settings) if name == TRANSFORMERS_MODULE else load(name)()
    if not isinstance(module, torch.nn.Module):
        raise TypeError(f"{name}() must return a torch.nn.Module, found {type(module).__name__}")
    enter_train_mode(module)
    return module


def split_tokens(batch: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor | None]:
    """Returns the inputs, targets and positions of a batch of the corpus (engine::input_of)."""
    tokens, positions = (batch[0], batch[1, :, :-1]) if batch.dim() == 3 else (batch, None)
    # A token that is not learned stands as its complement.
    inputs, targets = tokens[:, :-1], tokens[:, 1:]
    return torch.maximum(inputs, ~inputs), targets.masked_fill(targets < 0, IGNORE_INDEX), positions


class Task(torch.nn.Module):
    """Both routes and the debugger call this, so `forward` must be traceable by torch.export."""

    def __init__(self, module: torch.nn.Module, settings: Settings) -> None:
        super().__init__()
        self.module = module
        self._from_corpus = has_corpus(settings)
        self._loss: Callable[..., Any] | None = None
        if settings["model.loss"]:
            self._loss = load(settings["model.loss"])
        self._default_count = settings["batch.sequences"] * settings["batch.sequence_length"]

    def forward(self, batch: Any) -> tuple[torch.Tensor, torch.Tensor]:
        """Returns the fp32 sum of the loss over the batch's targets, and how many there are."""
        options = {}
        if self._from_corpus:
            inputs, targets, positions = split_tokens(batch)
            if positions is not None:
                options["position_ids"] = positions
        else:
            inputs, targets = batch
        if self._loss is None:
            loss = self.module(inputs, targets, **options)
        else:
            loss = self._loss(self.module(inputs, **options), targets)
        source = "model.loss" if self._loss else "without model.loss, the module"
        return sum_and_count(loss, count_targets(targets, self._default_count), source)
