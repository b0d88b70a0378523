"""Shards a script's parameters: each gets one owner among the workers of its replica."""

from __future__ import annotations

import gc
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Callable

import torch

from teson.models import experts

from . import Refusal
from .prefetch import Prefetcher
from .rounds import Item, Kind
from .shard_group import Block, Owner, Part, ShardGroup, ranks_of
from .sharded_experts import ShardedDispatcher
from .sharded_gradients import ShardedGradients
from .sharded_tensor import ShardedTensor, forget_pointers

# Smaller parameters stay whole until their module is kept, since it may never be.
EARLY_BYTES_MIN = 256 << 10
_MOVED_ELEMENTS_MAX = 8 << 20
_IMBALANCE_MAX = 1.25


class Sharding:
    def __init__(self, group: ShardGroup, window_mb: float | None, degree: int) -> None:
        """`degree`: of expert parallelism."""
        self.group, self.dispatcher = group, ShardedDispatcher(group, degree)
        group.serve_experts = self.dispatcher.serve
        self._prefetcher = Prefetcher(group, window_mb)
        self._built = [0] * group.size  # bytes, by owner

    def take_early(self, parameter: torch.Tensor) -> None:
        """A module is being built or loaded. The owner is provisional."""
        if self.group.read_in_item or self.group.may_differ or not _can_shard(parameter):
            return
        if parameter.nbytes >= EARLY_BYTES_MIN:
            owner = self._built.index(min(self._built))
            self._built[owner] += parameter.nbytes * self._convert(parameter, owner)

    def place(self, parameters: dict[str, torch.Tensor], layers: Sequence[Any] = ()) -> None:
        """Gives them their owners, which depend only on their sizes and order, and so are
        the same in all replicas. `layers`: the fused experts among them."""
        shared: dict[object, ShardedTensor] = {}
        for name, parameter in parameters.items():
            if _can_shard(parameter):
                memory = parameter.data_ptr(), parameter.shape, parameter.stride()
                if self._convert(parameter, 0):
                    parameter.data = shared.setdefault(memory, parameter).data  # type: ignore[arg-type]
            if (
                parameter.requires_grad
                and parameter.numel()
                and not isinstance(parameter, ShardedTensor)
            ):
                raise Refusal(
                    f"{name} cannot be sharded. It must be an ordinary dense parameter with "
                    "values and no views yet: call job.shard() right after building it"
                )
        names = {p.block: name for name, p in parameters.items() if isinstance(p, ShardedTensor)}
        total = sum(block.elements for block in names)
        sliced = {block for block in names if len(block.owners) > 1}
        for layer in layers if self.dispatcher.degree > 1 else ():
            self.dispatcher.add(layer)
            sliced |= {each.block for each in experts.weights_of(layer) if each.is_contiguous()}
        if all(block.placed_among >= total for block in names):  # a part of a larger module
            return
        loads = [0] * self.group.size
        owners: dict[Block, Owner] = {}
        for block in sorted(names, key=lambda block: (block not in sliced, -block.elements)):
            # Slice i stays among the workers that compute it, which are `slices` apart.
            slices = self.dispatcher.degree if block in sliced else 1
            ranks = [
                min(range(i, len(loads), slices), key=loads.__getitem__) for i in range(slices)
            ]
            owners[block], block.placed_among = tuple(ranks) if slices > 1 else ranks[0], total
            for rank in ranks:
                loads[rank] += block.elements // slices
        self._move({block: owners[block] for block in names if owners[block] != block.owner})
        self.group.parameters = max(self.group.parameters, total)
        if len(names) > 1 and max(loads) * len(loads) > _IMBALANCE_MAX * total:
            largest = max(names, key=lambda block: block.elements)
            print(
                f"warning: whole parameters cannot be balanced over {len(loads)} shards: one holds "
                f"{max(loads) * len(loads) / total:.1f} times its share. {names[largest]} "
                f"alone is {largest.elements / total:.0%} of the model",
                file=sys.stderr,
            )

    def check_sources(self, kept: dict[torch.Tensor, str]) -> None:
        """An ordinary tensor that shared a parameter's memory would no longer follow it. Workers
        other than the owner can tell if there is one, since they have let go of that memory."""
        for parameter, name in kept.items():
            if not isinstance(parameter, ShardedTensor):
                continue
            source, parameter.block.source = parameter.block.source, None
            if source is None or parameter.block.data is not None or source.expired():  # type: ignore[no-untyped-call]
                continue
            gc.collect()
            if not source.expired():  # type: ignore[no-untyped-call]
                raise Refusal(
                    f"{name} shares its memory with an ordinary tensor, which a sharded parameter "
                    "cannot. Give it a clone(), delete that tensor, or take it after job.shard()"
                )

    def _convert(self, parameter: torch.Tensor, owner: int) -> bool:
        """In place, since the script may hold it. Returns whether that was possible."""
        gradient = parameter.grad
        sharded = ShardedTensor.in_place_of(self.group, owner, parameter)
        vars(sharded).update(vars(parameter), _is_param=isinstance(parameter, torch.nn.Parameter))
        sharded.requires_grad_(parameter.requires_grad)
        try:
            torch.utils.swap_tensors(parameter, sharded)  # type: ignore[no-untyped-call]
        except RuntimeError:
            return False
        parameter.grad = gradient
        for name in ("_backward_hooks", "_post_accumulate_grad_hooks"):
            if hooks := getattr(parameter, name):
                setattr(parameter, name, hooks)  # That attaches them to the new tensor.
        return True

    def _move(self, owners: dict[Block, Owner]) -> None:
        while owners:
            batch, elements = {}, 0
            while owners and elements < _MOVED_ELEMENTS_MAX:
                block, owner = owners.popitem()
                batch[block] = owner
                elements += block.elements
            own = [
                Part(block.number) for block, to in batch.items() if self.group.rank in ranks_of(to)
            ]
            arrived = self.group.fetch(own)
            for block, owner in batch.items():
                block.owner, block.data = owner, arrived.get(Part(block.number))
                if len(block.owners) > 1 and block.data is not None:
                    block.data = block.own_slice(block.data).clone()

    def compute(
        self,
        kind: Kind,
        function: Callable[[Item], bytes],
        gradients: ShardedGradients | None,
        item: Item,
    ) -> bytes:
        """Computes this worker's item, if it has one, and serves the others until all are done."""
        self._prefetcher.begin_item(kind)
        if gradients:
            gradients.begin_wave(item, self._prefetcher.window)
        self.group.read_in_item, self.group.reduction = self._prefetcher.read, gradients
        self.dispatcher.takes_gradients = bool(gradients and gradients.may_overlap)
        experts.current.dispatcher = self.dispatcher
        value = function(item) if self.group.rank < item.ranks else b""
        self.group.settle()
        experts.current.dispatcher = None
        self.group.read_in_item = self.group.reduction = None
        return value

    @contextmanager
    def differing(self) -> Iterator[None]:
        """Surrounds code that all workers run, but which may branch on who leads."""
        self.group.may_differ = True
        try:
            yield
        finally:
            self.group.may_differ = False
        self.settle()

    def settle(self) -> None:
        """Before and after a call of the job."""
        self._prefetcher.forget()
        forget_pointers()
        self.group.settle()


def _can_shard(tensor: torch.Tensor) -> bool:
    is_plain = type(tensor) in (torch.Tensor, torch.nn.Parameter) and tensor.layout == torch.strided
    return is_plain and not tensor.is_meta and not tensor.is_quantized and tensor.numel() > 0
