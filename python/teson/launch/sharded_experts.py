"""Expert parallelism for a script. Workers exchange tokens at a meeting, once each has either
reached a layer of experts or finished its item. They need not be at the same layer."""

from __future__ import annotations

import weakref
from typing import Any

import torch

from teson.models import experts
from teson.models.dispatcher import Dispatcher, Request
from teson.models.transfers import Transfers

from . import Refusal
from .shard_group import ShardGroup
from .sharded_tensor import ShardedTensor

_aten = torch.ops.aten
# What autograd does to a gradient on its way to `.grad`.
_ACCUMULATING = (_aten.add, _aten.add_, _aten.detach, _aten.clone)


class Remote(torch.Tensor):
    """The gradient of experts, whose slices have been computed by other workers and lie there."""

    __torch_function__ = torch._C._disabled_torch_function_impl  # type: ignore[assignment]

    @staticmethod
    def like(tensor: torch.Tensor) -> torch.Tensor:
        remote: torch.Tensor = torch.Tensor._make_wrapper_subclass(
            Remote, tensor.shape, dtype=tensor.dtype, device=tensor.device
        )
        return remote

    @classmethod
    def __torch_dispatch__(cls, func: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:  # type: ignore[override]
        if func.overloadpacket not in _ACCUMULATING or not all(type(x) is Remote for x in args):
            raise Refusal(
                "an item hooks the gradient of experts, or also uses their weights outside their "
                "module, but --expert-parallel computes that gradient on other workers. Pass "
                "overlap=False or set TESON_NO_OVERLAP=1, with which trained experts are gathered"
            )
        return args[0] if func.overloadpacket is _aten.add_ else Remote.like(args[0])


class ShardedDispatcher(Dispatcher):
    def __init__(self, group: ShardGroup, degree: int) -> None:
        super().__init__(group.rank, group.size, degree)
        self.takes_gradients = False  # The running item's reduce-scatter would.
        self._shard_group = group
        self._numbers: weakref.WeakKeyDictionary[Any, int] = weakref.WeakKeyDictionary()
        self._layers: list[weakref.ref[Any]] = []

    def add(self, layer: Any) -> None:
        """All workers add the same layers, in the same order."""
        if self._numbers.setdefault(layer, len(self._layers)) == len(self._layers):
            self._layers.append(weakref.ref(layer))

    def number_of(self, layer: Any) -> int | None:
        weights = experts.weights_of(layer)
        if not all(isinstance(each, ShardedTensor) and each.is_sliced for each in weights):
            return None
        is_trained = torch.is_grad_enabled() and any(each.requires_grad for each in weights)
        return None if is_trained and not self.takes_gradients else self._numbers.get(layer)

    def stand_in_gradient(self, weight: torch.Tensor) -> torch.Tensor:
        return Remote.like(weight)

    def _layer(self, number: int) -> Any:
        return self._layers[number]()

    def _ranges(self, weight: Any) -> list[range]:
        owners = weight.block.owner
        return [self.slice_of(weight, r) if r in owners else range(0) for r in range(self.shards)]

    def _own(self, weight: Any) -> torch.Tensor:
        values: torch.Tensor = weight.local().flatten()
        return values

    def _meet(self, request: Request) -> list[Any]:
        return self._shard_group.wait_for_experts(request)

    def _start(self, transfers: Transfers) -> None:
        self._shard_group.start(transfers)

    def _finish(self) -> None:
        self._shard_group.finish()
