"""Counts where a pass's routers send its tokens, for the run's figures and for load balancing."""

from __future__ import annotations

import fnmatch
import functools
import importlib
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch

from teson.common.problems import InputError
from teson.common.settings import Settings

from . import experts

_BIAS_NAMES = ("e_score_correction_bias", "expert_bias")
_AUXILIARY_LOSS = "load_balancing_loss_func"
# TRL's chunked loss calls this architecture's function for every model.
_TRL_LOSS_FILE = "transformers.models.mixtral.modeling_mixtral"


class Routing:
    """Of one pass or item. Only forward passes in training mode count, and no compiled ones."""

    def __init__(self, layers: list[Any]) -> None:
        self._layers = layers
        self._counts: dict[Any, torch.Tensor] = {}
        self._losses: list[torch.Tensor] = []

    @contextmanager
    def counting(self) -> Iterator[None]:
        if self._layers:
            experts.enter_library()
            if "trl" in sys.modules:
                _watch_loss(_TRL_LOSS_FILE)
        for layer in self._layers:
            _watch_loss(type(layer).__module__)
        experts.current.routing = self
        try:
            yield
        finally:
            experts.current.routing = None

    def count(self, layer: Any, chosen: torch.Tensor) -> None:
        is_recomputed = torch._C._current_graph_task_id() != -1
        if layer.training and not is_recomputed:
            # A token that skips the experts has the number after the last.
            chosen = chosen.flatten().long().clamp(max=layer.num_experts)
            counts = self._counts.setdefault(layer, chosen.new_zeros(layer.num_experts + 1))
            counts.scatter_add_(0, chosen, torch.ones_like(chosen))

    def add_loss(self, loss: Any) -> None:
        if isinstance(loss, torch.Tensor) and torch.is_grad_enabled():
            self._losses.append(loss.detach().float().sum())

    def totals(self) -> torch.Tensor:
        """Totals::routing, on the host."""
        scalars = [float(sum(self._losses)), len(self._losses)]
        counts = (
            self._counts[layer][:-1].cpu()
            if layer in self._counts
            else torch.zeros(layer.num_experts)
            for layer in self._layers
        )
        return torch.cat([torch.tensor(scalars), *counts]).float()


@functools.cache
def _watch_loss(file_name: str) -> None:
    file = importlib.import_module(file_name)
    function: Any = getattr(file, _AUXILIARY_LOSS, None)

    @functools.wraps(function)
    def watched(*arguments: Any, **keywords: Any) -> Any:
        loss = function(*arguments, **keywords)
        if not torch.compiler.is_compiling() and experts.current.routing:
            experts.current.routing.add_loss(loss)
        return loss

    if function:
        setattr(file, _AUXILIARY_LOSS, watched)


def excess(counts: torch.Tensor, bias: torch.Tensor) -> torch.Tensor:
    """Positive where an expert has more than an even share of the tokens."""
    return (counts * len(counts) - counts.sum()).view(bias.shape).to(bias.device)


def biases_of(root: torch.nn.Module, layers: Mapping[str, Any]) -> dict[str, Any]:
    """The names of the buffers that balance these layers, each with its layer."""
    found = {}
    for name, layer in layers.items():
        block = name.rpartition(".")[0]
        for key, buffer in root.get_submodule(block).named_buffers(block):
            if key.endswith(_BIAS_NAMES) and buffer.numel() == layer.num_experts:
                found[key] = layer
    return found


def averaged_buffers(root: torch.nn.Module, settings: Settings) -> dict[str, Any]:
    """The names of the buffers that are state of a run. A router's bias has its layer, and the
    others None."""
    rate = settings.get("train.router_bias_rate")
    biases = biases_of(root, experts.layers_of(root)) if rate else {}
    if rate and not biases:
        raise no_bias()
    return {
        name: biases.get(name)
        for name, _ in root.named_buffers(remove_duplicate=False)
        if name in biases or any(fnmatch.fnmatchcase(name, p) for p in settings["model.averaged"])
    }


def no_bias() -> InputError:
    return InputError(
        "train.router_bias_rate is set, but no router of the model has a bias as a buffer, as "
        "DeepSeek-V3's do; leave it out, and balance by the auxiliary loss"
    )


def counts_to_balance(totals: torch.Tensor, layers: list[Any]) -> dict[Any, torch.Tensor]:
    counts = dict(zip(layers, torch.split(totals[2:], [layer.num_experts for layer in layers])))
    if not any(each.any() for each in counts.values()):
        raise InputError(
            "train.router_bias_rate is set, but no tokens were counted, as under torch.compile or "
            "in evaluation mode; leave it out, or run the experts eagerly in training mode"
        )
    return counts
