"""Expert parallelism on the hooks route. All ranks exchange tokens where the schedule says."""

from __future__ import annotations

import ctypes
import json
from collections.abc import Callable
from typing import Any

import torch

from teson.common.devices import tensor_at
from teson.common.transfers import Transfers, tree_sum, zeros
from teson.moe import experts
from teson.moe.dispatcher import Dispatcher, Request

from .buckets import Buckets, check
from .gradients import Gradients
from .weights import Weights


class _ExpertShard(ctypes.Structure):
    """TesonExpertShard of engines/hooks_pass.h."""

    _fields_ = [
        ("weights", ctypes.c_size_t),
        ("width", ctypes.c_size_t),
        ("sum", ctypes.c_size_t),
        ("cuts", ctypes.POINTER(ctypes.c_size_t)),
    ]


class HooksDispatcher(Dispatcher):
    """Layers are numbered as in `weights.layers`, and indices are those of its entries."""

    def __init__(
        self,
        call: Any,
        weights: Weights,
        gradients: Gradients,
        buckets: Buckets,
        on_exchange: Callable[[list[int]], None],
    ) -> None:
        """`on_exchange` is told the entries before each all-to-all that this rank asks for."""
        super().__init__(call.shard, weights.shards, weights.degree)
        self._library, self._weights, self._lane = buckets.library, weights, gradients
        self._buckets, self._on_exchange = buckets, on_exchange
        self._indices = {each.tensor: i for i, each in enumerate(weights.entries) if each.stays}
        self._running: Transfers | None = None

    def begin(self, call: Any, is_warm_up: bool) -> None:
        """A warm-up pass sums no gradients, so those of all layers would pile up."""
        self._call, self._handle = call, ctypes.c_void_p(call.buckets)
        self._is_warm_up = is_warm_up

    def number_of(self, layer: Any) -> int | None:
        stays = all(weight in self._indices for weight in experts.weights_of(layer))
        return self._weights.layers.index(layer) if stays else None

    def wants_gradient(self, weight: torch.Tensor) -> bool:
        return not self._is_warm_up and self._lane.takes(self._indices[weight])

    def serve_others(self) -> None:
        """Takes the place of an all-to-all that this rank's pass has skipped."""
        self.serve(self._notes(None))

    def reduce_scatter(self, index: int) -> None:
        """No more gradients come for this entry in this pass."""
        weight, call = self._weights.entries[index].tensor, self._call
        count, computed = len(self.slice_of(weight, 0)), self.gradients.pop(weight, {})
        terms = [computed.get(lane, zeros(count, weight.device)) for lane in self.group]
        if not (call.is_first and call.is_last):
            # Where a lane's whole gradient would wait, there is room for a slice of each lane's.
            kept = self._lane.whole(index).view(self.degree, count)
            terms = [earlier.add_(term) for earlier, term in zip(kept, terms)]
        if not call.is_last:
            return
        stored, cuts = self._stored(index)
        if stored.sum:
            size = cuts[self.rank + 1] - cuts[self.rank]
            out, transfers = tensor_at(stored.sum, size, torch.float32, weight.device), Transfers()
            out[len(self._ranges(weight)[self.rank]) :].zero_()  # the gap that follows it
            self.reduce(weight, tree_sum(terms), self.shards, out, transfers)
            self._start(transfers)
            self._finish()
        bucket = ctypes.c_size_t(self._buckets.bucket_of[index])
        check(self._library.teson_experts_summed(self._handle, bucket))

    def _layer(self, number: int) -> Any:
        return self._weights.layers[number]

    def _stored(self, index: int) -> tuple[_ExpertShard, list[int]]:
        cuts = (ctypes.c_size_t * (self.shards + 1))()
        stored, bucket = _ExpertShard(cuts=cuts), ctypes.c_size_t(self._buckets.bucket_of[index])
        check(self._library.teson_experts_shard(self._handle, bucket, ctypes.byref(stored)))
        return stored, list(cuts)

    def _ranges(self, weight: torch.Tensor) -> list[range]:
        cuts = self._stored(self._indices[weight])[1]
        return [range(begin, min(end, weight.numel())) for begin, end in zip(cuts, cuts[1:])]

    def _own(self, weight: torch.Tensor) -> torch.Tensor:
        stored, entry = (
            self._stored(self._indices[weight])[0],
            self._weights.entries[self._indices[weight]],
        )
        dtype = torch.float32 if stored.width == torch.float32.itemsize else torch.bfloat16
        own = tensor_at(stored.weights, len(self._ranges(weight)[self.rank]), dtype, weight.device)
        # A device has only the master weights, which passes may read rounded.
        return (own.to(torch.bfloat16) if entry.widened else own).to(weight.dtype)

    def _negotiate(self, request: Request) -> list[Any]:
        self._on_exchange(
            [self._indices[w] for w in experts.weights_of(self._layer(request.layer))]
        )
        return self._notes(request)

    def _notes(self, request: Request | None) -> list[Any]:
        found, own = ctypes.c_char_p(), json.dumps(request).encode()
        check(self._library.teson_experts_meet(self._handle, own, ctypes.byref(found)))
        return list(json.loads(found.value or b""))

    def _start(self, transfers: Transfers) -> None:
        self._running = transfers
        check(self._library.teson_experts_start(self._handle, *transfers.calls()))

    def _finish(self) -> None:
        if self._running is not None:
            check(self._library.teson_experts_wait(self._handle))
            self._running.complete()
            self._running = None
