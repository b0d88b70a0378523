"""What a job does for the mixtures of experts that it keeps, on any number of workers."""

from __future__ import annotations

import functools
import weakref
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch

from teson.models import experts, routing
from teson.prepare.problems import InputError

from . import Refusal
from .rounds import Workers
from .sharded_tensor import ShardedTensor, whole

_layers: weakref.WeakSet[Any] = weakref.WeakSet()


class KeptExperts:
    """Those of one step."""

    def __init__(self, roots: list[torch.nn.Module], workers: Workers) -> None:
        found = [(root, experts.layers_of(root)) for root in roots]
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
        if self.layers:
            _layers.update(self.layers)
            _clip_by_expert()

    def take(self, by_item: list[Any]) -> tuple[float, ...]:
        """Takes the items' Routing.totals, and returns the router's figures."""
        if not self.layers:
            return ()
        self._totals = torch.stack(by_item).double().sum(0)
        return routing.figures(self._totals, self.layers)

    @torch.no_grad()
    def balance(self) -> None:
        """Does nothing on a worker that has skipped the step."""
        if self._totals is None or not self._biases:
            return
        with _refusing():
            counts = routing.counts_to_balance(self._totals, self.layers)
        for bias, layer in self._biases.items():
            bias -= self._rate * routing.excess(counts[layer], bias).sign().float()


@contextmanager
def _refusing() -> Iterator[None]:
    try:
        yield
    except InputError as error:
        raise Refusal(str(error)) from None


def layers_for(module: torch.nn.Module | torch.Tensor, degree: int, shards: int) -> list[Any]:
    """Its layers of experts, which must suit the degree. Another module may be the one with any."""
    layers = experts.layers_of(module) if isinstance(module, torch.nn.Module) else {}
    if layers:
        with _refusing():
            experts.take_degree(layers, degree, shards)
    return list(layers.values())


def expert_weights() -> set[torch.Tensor]:
    return {each for layer in _layers for each in experts.weights_of(layer) if each is not None}


@functools.cache
def _clip_by_expert() -> None:
    """The norm of a whole tensor would have to gather it, or else depend on its slices."""
    clipping: Any = torch.nn.utils.clip_grad
    total_norm = clipping._get_total_norm

    @functools.wraps(total_norm)
    def by_expert(tensors: Any, norm_type: float = 2.0, *others: Any, **keywords: Any) -> Any:
        tensors = [tensors] if isinstance(tensors, torch.Tensor) else list(tensors)
        gradients = {weight.grad for weight in expert_weights()}
        norms = _norms([each for each in tensors if each in gradients], float(norm_type))
        rest = [each for each in tensors if each not in gradients]
        return total_norm(rest + norms, norm_type, *others, **keywords)

    clipping._get_total_norm = torch.nn.utils.get_total_norm = by_expert


@torch.no_grad()
def _norms(gradients: list[Any], order: float) -> list[torch.Tensor]:
    """For each gradient, those of its experts."""

    def of(values: torch.Tensor) -> torch.Tensor:
        return torch.stack(torch._foreach_norm(values.unbind(), order))

    is_sharded = gradients and all(isinstance(each, ShardedTensor) for each in gradients)
    group = gradients[0].block.group if is_sharded else None
    if group is None or group.read_in_item or group.may_differ:
        return [of(whole(each)) for each in gradients]
    own = (each.local() for each in gradients)
    by_rank = group.settle([[] if each is None else of(each).tolist() for each in own])
    return [
        torch.tensor(
            [norm for owner in each.block.owners for norm in by_rank[owner][index]],
            dtype=each.dtype,
            device=each.device,
        )
        for index, each in enumerate(gradients)
    ]
