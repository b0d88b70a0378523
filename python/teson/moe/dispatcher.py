"""Expert parallelism: sends tokens to their experts by all-to-all, and brings the outputs back.

A *group* is `degree` neighbouring ranks, each of which computes one *slice* of every layer's
experts. It computes each lane's tokens apart, and keeps nothing from the forward to the backward
pass. So the bits are those of one worker, and no routing can fill a rank with others' activations.
"""

from __future__ import annotations

import abc
import itertools
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, NamedTuple

import torch

from teson.common.transfers import Transfers, tree_sum

from . import experts


class Request(NamedTuple):
    """What a rank wants of an all-to-all. It travels as JSON."""

    layer: int
    counts: list[int]  # of its tokens, by expert
    autocast: str | None  # the dtype
    # In a backward pass: for each of the layer's weights, whether its gradient is wanted.
    trained: list[bool] | None = None


def _overlap(first: range, second: range) -> range:
    return range(max(first.start, second.start), min(first.stop, second.stop))


def _cut(values: torch.Tensor, whole: range, part: range) -> torch.Tensor:
    return values[part.start - whole.start : part.stop - whole.start]


class Dispatcher(abc.ABC):
    """One for each rank. The route says how they negotiate, and where weights and gradients lie."""

    def __init__(self, rank: int, shards: int, degree: int) -> None:
        self.rank = rank
        self.shards = shards
        self.degree = degree
        self.group = self._group_of(rank)
        # This rank's slice of each lane's gradient in the running pass, by weight and rank.
        self.gradients: dict[torch.Tensor, dict[int, torch.Tensor]] = {}

    @abc.abstractmethod
    def number_of(self, layer: Any) -> int | None:
        """All ranks know the layer by it. None if this call's tokens cannot travel."""

    @abc.abstractmethod
    def _layer(self, number: int) -> Any: ...

    @abc.abstractmethod
    def _ranges(self, weight: torch.Tensor) -> list[range]:
        """The elements that each rank stores."""

    @abc.abstractmethod
    def _own(self, weight: torch.Tensor) -> torch.Tensor:
        """This rank's, if it has any: flat, and in the weight's dtype."""

    @abc.abstractmethod
    def _negotiate(self, request: Request) -> list[Any]:
        """Returns the request of each rank, or None, once all are ready to `serve`."""

    @abc.abstractmethod
    def _start(self, transfers: Transfers) -> None: ...

    @abc.abstractmethod
    def _finish(self) -> None:
        """Waits for those transfers, and completes them."""

    def wants_gradient(self, weight: torch.Tensor) -> bool:
        return True

    def stand_in_gradient(self, weight: torch.Tensor) -> torch.Tensor | None:
        """What autograd gets in the place of a gradient that lies with the group."""
        return None

    def compute_for(self, layer: Any) -> experts.Compute | None:
        number = self.number_of(layer)
        weights = experts.weights_of(layer)
        if number is None:
            return None

        def compute(rows: torch.Tensor, ends: torch.Tensor) -> torch.Tensor:
            borders = [0, *ends.tolist()]
            counts = [end - begin for begin, end in zip(borders, borders[1:])]
            is_mixed = torch.is_autocast_enabled(rows.device.type)
            autocast = str(torch.get_autocast_dtype(rows.device.type)) if is_mixed else None
            request = Request(number, counts, autocast)
            rows = rows.to(weights[0].dtype)
            outputs: torch.Tensor = _AllToAll.apply(self, request, rows, *weights)
            return outputs

        return compute

    def exchange(self, request: Request, *tensors: torch.Tensor) -> torch.Tensor:
        """Takes this rank's tokens and returns their outputs; or takes the outputs' gradient too,
        and returns that of the tokens."""
        result = torch.empty_like(tensors[0], memory_format=torch.contiguous_format)
        self.serve(self._negotiate(request), [each.contiguous() for each in tensors], result)
        return result

    @torch.no_grad()
    def serve(
        self, notes: list[Any], tensors: Sequence[torch.Tensor] = (), result: Any = None
    ) -> None:
        """A collective of the replica. `tensors` and `result` belong to this rank's request."""
        requests = {rank: Request(*note) for rank, note in enumerate(notes) if note}
        there = Transfers()
        back = Transfers()
        slices = self._gather(requests, there)
        moves_weights = there.count > 0
        for peer in self.group if self.rank in requests else ():
            rows = self._rows(requests[self.rank], peer)
            if peer != self.rank:
                for each in tensors:
                    there.send(each[rows].flatten(), peer)
                back.receive(result[rows].flatten(), peer)
        arriving = {
            peer: self._receive(requests[peer], peer, there)
            for peer in self.group
            if peer in requests and peer != self.rank
        }
        # Unless weights travel too, its own tokens keep a rank busy meanwhile.
        self._start(there)
        if moves_weights:
            self._finish()
        if own := requests.get(self.rank):
            rows = self._rows(own, self.rank)
            given = [each[rows] for each in tensors]
            result[rows] = self._answer(own, self.rank, slices[own.layer], given)
        self._finish()
        for peer in list(arriving):
            request = requests[peer]
            answer = self._answer(request, peer, slices[request.layer], arriving.pop(peer))
            back.send(answer.flatten(), peer)
        self._start(back)
        self._finish()

    def reduce(
        self,
        weight: torch.Tensor,
        summed: torch.Tensor,
        lanes: int,
        out: torch.Tensor,
        transfers: Transfers,
    ) -> None:
        """Plans to add the groups' sums along the lane tree. `summed` is this rank's slice of its
        group's, and `out` gets this rank's shard of all. Only the first `lanes` ranks count."""
        ranges = self._ranges(weight)
        own_slice = self.slice_of(weight, self.rank)
        for owner, stored in enumerate(ranges if self.group.start < lanes else ()):
            if owner != self.rank and (part := _overlap(own_slice, stored)):
                transfers.send(_cut(summed, own_slice, part), owner)
        for first in range(self.degree):
            if part := _overlap(self.slice_of(weight, first), ranges[self.rank]):
                terms = [
                    _cut(summed, own_slice, part)
                    if start + first == self.rank
                    else transfers.receive_like(len(part), summed, start + first)
                    for start in range(0, lanes, self.degree)
                ]
                transfers.afterwards.append(
                    partial(tree_sum, terms, _cut(out, ranges[self.rank], part))
                )

    def slice_of(self, weight: torch.Tensor, rank: int) -> range:
        size = weight.numel() // self.degree
        return range(rank % self.degree * size, (rank % self.degree + 1) * size)

    def _group_of(self, rank: int) -> range:
        first = rank - rank % self.degree
        return range(first, first + self.degree)

    def _rows(self, request: Request, rank: int) -> slice:
        """The tokens that go to `rank`."""
        count = len(request.counts) // self.degree
        first = rank % self.degree * count
        return slice(sum(request.counts[:first]), sum(request.counts[: first + count]))

    def _receive(self, request: Request, peer: int, transfers: Transfers) -> list[torch.Tensor]:
        layer = self._layer(request.layer)
        rows = self._rows(request, self.rank)
        up = experts.weights_of(layer)[0]
        shape = rows.stop - rows.start, up.size(1 if layer.is_transposed else 2)
        return [
            transfers.receive_like(shape[0] * shape[1], up, peer).view(shape)
            for _ in range(1 if request.trained is None else 2)
        ]

    def _gather(
        self, requests: dict[int, Request], transfers: Transfers
    ) -> dict[int, list[torch.Tensor]]:
        """This rank's slices, by layer. With more shards than a group has, others hold a part."""
        readers: dict[int, set[int]] = {}
        for rank, request in requests.items():
            readers.setdefault(request.layer, set()).update(self._group_of(rank))
        slices: dict[int, list[torch.Tensor]] = {}
        for number, ranks in readers.items():
            for weight in experts.weights_of(self._layer(number)):
                if (values := self._gather_slice(weight, ranks, transfers)) is not None:
                    slices.setdefault(number, []).append(values.view(-1, *weight.shape[1:]))
        return slices

    def _gather_slice(
        self, weight: torch.Tensor, readers: set[int], transfers: Transfers
    ) -> torch.Tensor | None:
        ranges = self._ranges(weight)
        wanted = self.slice_of(weight, self.rank)
        stored = ranges[self.rank]
        own = (
            self._own(weight)
            if stored
            else torch.empty(0, dtype=weight.dtype, device=weight.device)
        )
        for reader in sorted(readers - {self.rank}):
            if part := _overlap(self.slice_of(weight, reader), stored):
                transfers.send(_cut(own, stored, part), reader)
        if self.rank not in readers:
            return None
        if _overlap(wanted, stored) == wanted:
            return _cut(own, stored, wanted)
        values = own.new_empty(len(wanted))
        for owner, each in enumerate(ranges):
            if (part := _overlap(wanted, each)) and owner == self.rank:
                _cut(values, wanted, part).copy_(_cut(own, stored, part))
            elif part:
                transfers.receive(_cut(values, wanted, part), owner)
        return values

    def _answer(
        self, request: Request, peer: int, weights: list[torch.Tensor], tensors: list[torch.Tensor]
    ) -> torch.Tensor:
        layer = self._layer(request.layer)
        rows = tensors[0]
        if not len(rows):
            return rows
        first = self.rank % self.degree * len(weights[0])
        if request.trained is None:
            with _autocast(rows.device, request.autocast):
                return experts.apply_experts(layer, weights, rows, request.counts, first)
        with _own_graph():
            rows = rows.detach().requires_grad_()
            weights = [w.detach().requires_grad_(on) for w, on in zip(weights, request.trained)]
            with _autocast(rows.device, request.autocast):
                outputs = experts.apply_experts(layer, weights, rows, request.counts, first)
            with _autocast(rows.device, None):
                inputs = [rows, *itertools.compress(weights, request.trained)]
                answer, *gradients = torch.autograd.grad(outputs, inputs, tensors[1])
        trained = itertools.compress(experts.weights_of(layer), request.trained)
        for weight, gradient in zip(trained, gradients):
            by_lane = self.gradients.setdefault(weight, {})
            flat = gradient.flatten()
            by_lane[peer] = by_lane[peer].add_(flat) if peer in by_lane else flat
        return answer


def _autocast(device: torch.device, dtype: str | None) -> torch.autocast:
    narrow = getattr(torch, dtype.removeprefix("torch.")) if dtype else None
    return torch.autocast(device.type, narrow, enabled=dtype is not None)


@contextmanager
def _own_graph() -> Iterator[None]:
    """This rank may serve from within anything, such as its own activation checkpointing. If a
    device's thread took that work, this one would meanwhile go on with its own backward pass."""
    saving = torch.autograd.graph.saved_tensors_hooks(torch.Tensor.detach, lambda saved: saved)
    with torch.inference_mode(False), torch.enable_grad(), saving:
        with torch.autograd.set_multithreading_enabled(False):
            yield


class _AllToAll(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any, dispatcher: Dispatcher, request: Request, rows: torch.Tensor, *weights: Any
    ) -> torch.Tensor:
        ctx.dispatcher = dispatcher
        ctx.request = request
        ctx.weights = weights
        ctx.save_for_backward(rows)
        return dispatcher.exchange(request, rows)

    @staticmethod
    def backward(ctx: Any, *gradients: torch.Tensor) -> Any:
        dispatcher = ctx.dispatcher
        (rows,) = ctx.saved_tensors
        if torch.is_grad_enabled():
            raise RuntimeError("cluster.expert_parallel does not support create_graph=True")
        # torch.autograd.grad may want the tokens' gradient alone.
        trained = [
            node is not None and torch._C._will_engine_execute_node(node)
            for node, _ in ctx.next_functions[1:]
        ]
        wanted = [on and dispatcher.wants_gradient(w) for on, w in zip(trained, ctx.weights)]
        answer = dispatcher.exchange(ctx.request._replace(trained=wanted), rows, gradients[0])
        pairs = zip(wanted, ctx.weights)
        return (
            None,
            None,
            answer,
            *(dispatcher.stand_in_gradient(w) if on else None for on, w in pairs),
        )
