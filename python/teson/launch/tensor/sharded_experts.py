"""Implements expert parallelism for a script's MoE layers.

Workers agree on their tokens in a negotiation (shard_group.py), once each worker has either
reached a layer of experts or finished its item. The workers need not be at the same layer.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch

from teson.common.transfers import Transfers
from teson.launch import Refusal
from teson.moe import experts
from teson.moe.dispatcher import Dispatcher, Request

from .shard_group import ShardGroup
from .sharded_tensor import ShardedTensor

_aten = torch.ops.aten
# Autograd applies these operators to a gradient on its way to `.grad`.
_ACCUMULATING = (_aten.add, _aten.add_, _aten.detach, _aten.clone)


class RemoteGradient(torch.Tensor):
    """A placeholder for the gradient of experts, whose slices stay on the experts' owners."""

    __torch_function__ = torch._C._disabled_torch_function_impl  # type: ignore[assignment]

    @staticmethod
    def like(tensor: torch.Tensor) -> torch.Tensor:
        remote: torch.Tensor = torch.Tensor._make_wrapper_subclass(
            RemoteGradient, tensor.shape, dtype=tensor.dtype, device=tensor.device
        )
        return remote

    @classmethod
    def __torch_dispatch__(cls, func: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:  # type: ignore[override]
        if func.overloadpacket not in _ACCUMULATING or not all(
            type(x) is RemoteGradient for x in args
        ):
            raise Refusal(
                "an item hooks the gradient of experts, or also uses their weights outside their "
                "module, but --expert-parallel computes that gradient on other workers. Pass "
                "overlap=False or set TESON_NO_OVERLAP=1, with which trained experts are gathered"
            )
        return args[0] if func.overloadpacket is _aten.add_ else RemoteGradient.like(args[0])


class ShardedDispatcher(Dispatcher):
    def __init__(self, group: ShardGroup, degree: int) -> None:
        super().__init__(group.rank, group.size, degree)
        self._takes_gradients = False
        self._shard_group = group
        self._numbers: weakref.WeakKeyDictionary[Any, int] = weakref.WeakKeyDictionary()
        self._layers: list[weakref.ref[Any]] = []

    @contextmanager
    def dispatching(self, takes_gradients: bool) -> Iterator[None]:
        """Sends tokens to their experts during a wave.

        `takes_gradients` says whether the wave's reduce-scatter accepts gradients that other
        workers have computed. If not, trained experts are gathered instead."""
        self._takes_gradients = takes_gradients
        experts.current.dispatcher = self
        try:
            yield
        finally:  # If a transfer has failed, that is the cause of any error in the item.
            if self._layers:
                self._shard_group.wait_for_activations()
        experts.current.dispatcher = None

    def add(self, layer: Any) -> None:
        """Numbers a layer. All workers must add the same layers, in the same order."""
        if self._numbers.setdefault(layer, len(self._layers)) == len(self._layers):
            self._layers.append(weakref.ref(layer))

    def sliced_weights(self) -> set[torch.Tensor]:
        weights = (each for layer in self._numbers for each in experts.weights_of(layer))
        return {each for each in weights if isinstance(each, ShardedTensor) and each.is_sliced}

    def number_of(self, layer: Any) -> int | None:
        weights = experts.weights_of(layer)
        if not all(isinstance(each, ShardedTensor) and each.is_sliced for each in weights):
            return None
        is_trained = torch.is_grad_enabled() and any(each.requires_grad for each in weights)
        return None if is_trained and not self._takes_gradients else self._numbers.get(layer)

    def stand_in_gradient(self, weight: torch.Tensor) -> torch.Tensor:
        return RemoteGradient.like(weight)

    def _layer(self, number: int) -> Any:
        return self._layers[number]()

    def _ranges(self, weight: Any) -> list[range]:
        owners = weight.backing.owner
        return [self.slice_of(weight, r) if r in owners else range(0) for r in range(self.shards)]

    def _own(self, weight: Any) -> torch.Tensor:
        values: torch.Tensor = weight.local().flatten()
        return values

    def _negotiate(self, request: Request) -> list[Any]:
        return self._shard_group.wait_for_experts(request)

    def _start(self, transfers: Transfers) -> None:
        self._shard_group.exchange_activations(transfers)

    def _finish(self) -> None:
        """Whatever follows `_start` is ordered after its transfers."""
