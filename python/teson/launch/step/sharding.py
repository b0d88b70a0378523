"""Shards a script's parameters: each gets an owner among the workers of its replica."""

from __future__ import annotations

import fnmatch
import functools
import gc
import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

import torch

from teson.launch import Refusal
from teson.launch.state.model_index import power_iteration_vectors
from teson.launch.state.values import TensorNames
from teson.launch.tensor.elements import is_ordinary
from teson.launch.tensor.plain_weights import plain_weights
from teson.launch.tensor.prefetch import WeightPrefetcher
from teson.launch.tensor.schedule import Schedule
from teson.launch.tensor.shard_group import (
    Owner,
    ShardedStorage,
    ShardGroup,
    StorageRef,
    Wave,
    ranks_of,
)
from teson.launch.tensor.sharded_experts import ShardedDispatcher
from teson.launch.tensor.sharded_tensor import ShardedTensor, forget_pointers, full_tensor
from teson.moe import experts
from teson.notices import Cost, show

from . import gpu_memory
from .gradients.flat import GPU_ALIGNMENT
from .gradients.sharded import ShardedGradients
from .rounds import Item, RoundKind

# Smaller parameters are sharded only once their module is kept, which may never happen.
EARLY_BYTES_MIN = 256 << 10
SLICED_ELEMENTS_MIN = 1 << 20
_MOVED_ELEMENTS_MAX = 8 << 20
_SCHEDULES_MAX = 8
SCHEDULE_BACKOFF = 8  # Leaving a schedule wastes a pass, so the next takes more repeats.
_IMBALANCE_MAX = 1.25


class ParameterSharding:
    """Assigns parameters to their owners, and runs waves of items on them."""

    def __init__(
        self, group: ShardGroup, window_mb: float | None, degree: int, buckets: Sequence[str] = ()
    ) -> None:
        """`degree` is that of expert parallelism, and `buckets` are patterns of module names."""
        self._buckets = buckets
        self.unmatched_buckets = list(buckets)
        self.steps = 0  # the rounds with gradients in which this worker has computed
        self.group = group
        self.dispatcher = ShardedDispatcher(group, degree)
        self._model_elements = 0  # the elements of the largest module that has been placed
        self._prefetcher = WeightPrefetcher(group, window_mb)
        self._built = [0] * group.size  # bytes, by owner
        self._may_repeat_items = self._is_first_wave = True
        self._repeats_min = 1
        self._schedule_for = functools.lru_cache(_SCHEDULES_MAX)(
            lambda _: Schedule(self._repeats_min)
        )

    def shard_on_creation(self, parameter: torch.Tensor) -> None:
        """Gives a large parameter a provisional owner while its module is built or loaded."""
        if not self.group.in_lockstep or not _can_shard(parameter):
            return
        if parameter.nbytes >= EARLY_BYTES_MIN:
            owner = self._built.index(min(self._built))
            self._built[owner] += parameter.nbytes * self._convert(parameter, owner)

    def place_module(self, root: torch.nn.Module, layers: Sequence[torch.nn.Module]) -> None:
        """Calls `place` on a module's parameters."""
        recurrent = [each for each in root.modules() if isinstance(each, torch.nn.RNNBase)]
        for module in recurrent:
            module._flat_weight_refs = []  # A tensor with weak references cannot be swapped.
        aliases = list(_aliases_in(root))
        self.place(dict(root.named_parameters()), layers)
        self._assign_buckets(root)
        for attributes, name, parameter in aliases:
            attributes[name] = parameter.data
        for module in recurrent:
            weights = module._flat_weights
            module._flat_weight_refs = [None if w is None else weakref.ref(w) for w in weights]
        for owner, name in power_iteration_vectors(root.modules()):  # Items write to them.
            setattr(owner, name, full_tensor(getattr(owner, name)).clone())

    def _assign_buckets(self, root: torch.nn.Module) -> None:
        """Gives each named module a window of its own. Of nested ones, the outermost counts."""
        for name, module in reversed(list(root.named_modules()) if self._buckets else []):
            matching = [each for each in self._buckets if fnmatch.fnmatchcase(name, each)]
            parameters = module.parameters() if matching else ()
            if storages := [each.backing for each in parameters if type(each) is ShardedTensor]:
                self.unmatched_buckets = [x for x in self.unmatched_buckets if x not in matching]
                for storage in storages:
                    storage.bucket = storages[0].number

    @property
    def usual_window(self) -> int:
        return self._prefetcher.usual_window(self._model_elements)

    def limit_windows(self, elements: int) -> None:
        """All workers of the replica must call it between the same rounds."""
        self._prefetcher.limit = elements
        self._schedule_for.cache_clear()

    def place(
        self, parameters: dict[str, torch.Tensor], layers: Sequence[torch.nn.Module] = ()
    ) -> None:
        """Assigns each parameter to its owners. `layers` are the modules with fused experts.

        The owners depend only on the parameters' sizes and order, and so are equal in all replicas.
        """
        shared: dict[object, ShardedTensor] = {}
        for name, parameter in parameters.items():
            if _can_shard(parameter):
                memory = _memory_of(parameter)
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
        names = {p.backing: name for name, p in parameters.items() if isinstance(p, ShardedTensor)}
        total = sum(storage.elements for storage in names)
        degree = self.dispatcher.degree
        sliced = {storage for storage in names if len(storage.owners) == degree > 1}
        for layer in layers if degree > 1 else ():
            self.dispatcher.add(layer)
            sliced |= {each.backing for each in experts.weights_of(layer) if each.is_contiguous()}
        if all(storage.placed_among >= total for storage in names):  # a part of a larger module
            return
        loads = [0] * self.group.size
        sharded = (each for each in parameters.values() if isinstance(each, ShardedTensor))
        slices = {each.backing: _slices_of(each, total, len(loads)) for each in sharded}
        owners: dict[ShardedStorage, Owner] = {}
        for storage in sorted(names, key=lambda each: (each not in sliced, -each.elements)):
            ranks: Sequence[int]
            if storage in sliced:  # Slice i stays among the workers that compute it.
                ranks = [
                    min(range(i, len(loads), degree), key=loads.__getitem__) for i in range(degree)
                ]
            else:  # Neighbours mostly share a node.
                count = slices[storage]
                blocks = (range(first, first + count) for first in range(0, len(loads), count))
                ranks = min(blocks, key=lambda block: max(loads[rank] for rank in block))
            owners[storage] = tuple(ranks) if len(ranks) > 1 else ranks[0]
            storage.placed_among = total
            for rank in ranks:
                loads[rank] += storage.elements // len(ranks)
        self._move(
            {storage: owners[storage] for storage in names if owners[storage] != storage.owner}
        )
        self._model_elements = max(self._model_elements, total)
        if len(names) > 1 and max(loads) * len(loads) > _IMBALANCE_MAX * total:
            largest = max(names, key=lambda storage: storage.elements // len(storage.owners))
            show(
                Cost(
                    f"whole parameters cannot be balanced over {len(loads)} shards: one holds "
                    f"{max(loads) * len(loads) / total:.1f} times its share. {names[largest]} "
                    f"alone is {largest.elements / total:.0%} of the model"
                ),
                "warning",
            )

    def check_sources(self, kept: TensorNames) -> None:
        """Raises Refusal if an ordinary tensor shares a sharded parameter's former memory.

        Such an alias would miss the parameter's updates. Workers other than the owner can detect an
        alias, since nothing else keeps that memory alive there."""
        for parameter, name in kept.items():
            if not isinstance(parameter, ShardedTensor):
                continue
            source = parameter.backing.source
            parameter.backing.source = None
            if source is None or parameter.backing.data is not None or source.expired():  # type: ignore[no-untyped-call]
                continue
            gc.collect()
            if not source.expired():  # type: ignore[no-untyped-call]
                raise Refusal(
                    f"{name} shares its memory with an ordinary tensor, which a sharded parameter "
                    "cannot. Give it a clone(), delete that tensor, or take it after job.shard()"
                )

    def _convert(self, parameter: torch.Tensor, owner: int) -> bool:
        """Shards a parameter in place, since the script may hold it. Returns whether it could."""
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

    def _move(self, owners: dict[ShardedStorage, Owner]) -> None:
        while owners:
            batch = {}
            elements = 0
            while owners and elements < _MOVED_ELEMENTS_MAX:
                storage, owner = owners.popitem()
                batch[storage] = owner
                elements += storage.elements
            own = [
                StorageRef(storage.number)
                for storage, to in batch.items()
                if self.group.rank in ranks_of(to)
            ]
            arrived = self.group.fetch(own)
            for storage, owner in batch.items():
                storage.place(owner, arrived.get(StorageRef(storage.number)))
                if len(storage.owners) > 1 and storage.data is not None:
                    storage.place(owner, storage.own_slice(storage.data).clone())

    def compute_wave(
        self,
        kind: RoundKind,
        compute: Callable[[Item], bytes],
        item: Item,
        gradients: ShardedGradients | None = None,
        is_unchanged: Callable[[], bool] = lambda: True,
    ) -> bytes:
        """Computes this worker's item, if it has one, and serves its peers until all are done.

        `item.gradient` then has this worker's shard of the wave's summed `gradients`.
        `is_unchanged` tells whether the item's input is intact, as repeating it would require."""
        self._may_repeat_items &= is_unchanged()
        schedule = None
        if gradients:
            self.steps += self._is_first_wave and not item.is_audit
            # A round's later waves find weights that are still gathered.
            schedule = self._schedule_for((self._is_first_wave, item.ranks, *gradients.layout()))
            # A wave cannot be repeated once its gradients have gone to other replicas.
            schedule.may_repeat = self._may_repeat_items and not item.listener
        self._is_first_wave = False
        wave = Wave(self._prefetcher.read, self.dispatcher.serve, gradients, schedule)
        while True:
            self._prefetcher.begin_item(kind, self._model_elements)
            if gradients:
                gradients.begin_wave(item, self._prefetcher)
            if self._model_elements <= self._prefetcher.window:  # One window holds it anyway.
                self._prefetcher.retain(torch.float32.itemsize * self._prefetcher.window)
            # `job.once` is where a script exports its model, which must show torch's own layers.
            layers = nullcontext() if kind == RoundKind.once else plain_weights(self._prefetcher)
            with self.dispatcher.dispatching(bool(gradients and gradients.may_overlap)):
                with self.group.running(wave), layers:
                    result = compute(item) if self.group.rank < item.ranks else b""
            if not (wave.schedule and wave.schedule.is_left):
                self._may_repeat_items &= is_unchanged()
                return result
            wave = wave._replace(schedule=None)
            self._schedule_for.cache_clear()  # The detour has changed the prefetcher's forecasts.
            self._repeats_min *= SCHEDULE_BACKOFF

    def retain_weights(self, device: torch.device) -> None:
        """Keeps gathered weights until the round ends, in up to a quarter of the GPU's memory."""
        if device.type == "cuda":
            self._prefetcher.retain(gpu_memory.capacity(device) // 4)

    def generating(self, device: torch.device) -> AbstractContextManager[None]:
        """Works like `retain_weights` for one generation, but gives way to the script's tensors.

        Workers may then gather different weights, which those that split an item must not."""
        if device.type != "cuda" or not self.group.in_wave:
            return nullcontext()
        is_short = functools.partial(gpu_memory.is_nearly_full, device)
        return self._prefetcher.retaining_repeats(gpu_memory.capacity(device) // 4, is_short)

    @contextmanager
    def diverging(self) -> Iterator[None]:
        """Surrounds code that all workers run, but which may branch on who leads."""
        with self.group.diverging():
            yield
        self.barrier()

    def barrier(self, has_met: bool = False) -> None:
        """Frees gathered weights and waits for the replica, before and after a call of the job."""
        self._prefetcher.forget()
        self._is_first_wave = True
        forget_pointers()
        if not has_met:
            self.group.barrier()


def _aliases_in(root: torch.nn.Module) -> Iterator[tuple[dict[str, Any], str, torch.Tensor]]:
    """Yields the attributes that are the `.data` of a module's parameter, as in spectral_norm."""
    for module in root.modules():
        for name, value in vars(module).items():
            if _can_shard(value) and not value.requires_grad:
                for parameter in filter(_can_shard, module.parameters(recurse=False)):
                    if _memory_of(value) == _memory_of(parameter):
                        yield vars(module), name, parameter


def _memory_of(tensor: torch.Tensor) -> object:
    return tensor.data_ptr(), tensor.dtype, tensor.shape, tensor.stride()


def _slices_of(parameter: ShardedTensor, total: int, shards: int) -> int:
    """Returns the number of equal blocks of rows for a matrix that would overload one owner."""
    count = 1
    elements = parameter.numel()
    is_matrix = parameter.ndim == 2 and parameter.is_contiguous()
    if is_matrix and parameter.nbytes == parameter.backing.size and elements >= SLICED_ELEMENTS_MIN:
        while elements * shards > _IMBALANCE_MAX * total * count:
            if len(parameter) % (2 * count) or elements % (2 * count * GPU_ALIGNMENT):
                break
            count *= 2
    return count


def _can_shard(tensor: torch.Tensor) -> bool:
    return is_ordinary(tensor) and tensor.numel() > 0
