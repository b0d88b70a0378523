"""Gives SparseAdam sparse gradients, although the workers sum the gradients as dense tensors."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import torch

from teson.launch import Refusal
from teson.launch.state.registry import StateRegistry


class SparseGradients:
    """Converts the summed gradients of SparseAdam's parameters back to sparse tensors.

    SparseAdam updates each row that an item has looked up, even if the row's gradient is zero.
    Items therefore report their indices."""

    def __init__(self, registry: StateRegistry, is_sharded: bool) -> None:
        optimizers = registry.of_type(torch.optim.SparseAdam).values()
        self._parameters = [
            p for each in optimizers for g in each.param_groups for p in g["params"]
        ]
        if self._parameters and is_sharded:
            raise Refusal(
                "SparseAdam cannot update sharded parameters; use --replicas instead of --shards, "
                "or torch.optim.Adam"
            )

    def indices(self) -> dict[int, torch.Tensor]:
        """Returns the indices of each sparse `.grad`, by the number of its parameter."""
        gradients = enumerate(each.grad for each in self._parameters)
        return {n: g.coalesce().indices() for n, g in gradients if g is not None and g.is_sparse}

    @contextmanager
    def taking(self, by_item: list[dict[int, torch.Tensor]]) -> Iterator[None]:
        """Surrounds the adding of the dense sum to `.grad`, given all items' `indices`."""
        by_item = [*by_item, self.indices()]
        for number in by_item[-1]:
            self._parameters[number].grad = self._parameters[number].grad.to_dense()
        yield
        for number, parameter in enumerate(self._parameters):
            if found := [each[number] for each in by_item if number in each]:
                indices = torch.unique(torch.cat(found, 1), dim=1)
                values = parameter.grad[tuple(indices)]
                parameter.grad = torch.sparse_coo_tensor(
                    indices, values, parameter.shape, check_invariants=False
                )
