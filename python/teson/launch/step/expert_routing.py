"""Collects routing statistics, updates router biases and computes norms for kept MoE models."""

from __future__ import annotations

import functools
import weakref
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch

from teson.common.problems import InputError
from teson.launch import Refusal, compat
from teson.launch.tensor.sharded_tensor import ShardedTensor, full_tensor
from teson.moe import experts, routing

from .rounds import Workers

_layers: weakref.WeakSet[Any] = weakref.WeakSet()
_check_library = functools.cache(compat.EXPERTS.check)


class ExpertRouting:
    """One step's routing statistics and bias updates, for the MoE layers of the kept modules."""

    def __init__(self, roots: list[torch.nn.Module], workers: Workers) -> None:
        found = [(root, _layers_of(root)) for root in roots]
        self.layers = list(dict.fromkeys(each for _, named in found for each in named.values()))
        self._rate = workers.router_bias_rate
        self._totals: torch.Tensor | None = None
        self._biases = {
            root.get_buffer(name): layer
            for root, named in (found if self._rate else ())
            for name, layer in routing.biases_of(root, named).items()
        }
        with _refusing():
            if workers.expert_parallel and not self.layers:
                experts.take_degree({}, workers.expert_parallel, workers.shards)
            if self._rate and not self._biases:
                raise routing.no_bias()
        if any(bias.dtype != torch.float32 for bias in self._biases):
            raise Refusal(
                "train.router_bias_rate needs the routers' biases in float32, or its steps would "
                "be rounded away; load the model with dtype=... instead of converting it with to()"
            )
        _layers.update(self.layers)

    def take(self, by_item: list[Any]) -> tuple[int, ...]:
        """Sums the items' Routing.totals, and returns the last three fields of StepMetrics."""
        if not self.layers:
            return ()
        self._totals = torch.stack(by_item).double().sum(0).cpu()
        self._sizes = torch.tensor([layer.num_experts for layer in self.layers], device="cpu")
        return self._totals.data_ptr(), self._sizes.data_ptr(), len(self.layers)

    @torch.no_grad()
    def balance(self) -> None:
        """Updates the routers' biases to balance the load, unless this worker skipped the step."""
        if self._totals is None or not self._biases:
            return
        with _refusing():
            counts = routing.counts_to_balance(self._totals, self.layers)
        for bias, layer in self._biases.items():
            bias -= self._rate * routing.excess(counts[layer], bias).sign().float()


def _layers_of(root: torch.nn.Module) -> dict[str, Any]:
    if layers := experts.layers_of(root):
        _check_library()
    return layers


@contextmanager
def _refusing() -> Iterator[None]:
    try:
        yield
    except InputError as error:
        raise Refusal(str(error)) from None


def layers_for(module: torch.nn.Module | torch.Tensor, degree: int, shards: int) -> list[Any]:
    """Returns the module's MoE layers. Raises Refusal unless they suit expert-parallel `degree`."""
    layers = _layers_of(module) if isinstance(module, torch.nn.Module) else {}
    if layers:
        with _refusing():
            experts.take_degree(layers, degree, shards)
    return list(layers.values())


def expert_weights() -> set[torch.Tensor]:
    return {each for layer in _layers for each in experts.weights_of(layer) if each is not None}


@torch.no_grad()
def norms_by_expert(gradients: list[Any], order: float) -> list[torch.Tensor]:
    """Returns, for each gradient of fused experts, a vector with each expert's norm."""

    def of(values: torch.Tensor) -> torch.Tensor:
        return torch.stack(torch._foreach_norm(values.unbind(), order))

    is_sharded = gradients and all(isinstance(each, ShardedTensor) for each in gradients)
    group = gradients[0].backing.group if is_sharded else None
    if group is None or not group.in_lockstep:
        return [of(full_tensor(each)) for each in gradients]
    own = (each.local() for each in gradients)
    by_rank = group.barrier([[] if each is None else of(each).tolist() for each in own])
    return [
        torch.tensor(
            [norm for owner in each.backing.owners for norm in by_rank[owner][index]],
            dtype=each.dtype,
            device=each.device,
        )
        for index, each in enumerate(gradients)
    ]
