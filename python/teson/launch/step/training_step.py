"""Computes the gradient of one training step, in this order:

1. The native step loop assigns the items to the workers, and calls `compute` for each local item.
2. The script's backward pass leaves gradients, which go to the flat buffer of the item's lane.
   Under --shards the gradients are reduce-scattered to their owners on the way.
3. The native side all-reduces the lanes across replicas, and the workers vote on the sum.
4. `take_gradient` adds the sum to `.grad`. An audit may then call `compute` again.
5. `finish` applies the items' other changes. The script's optimizer does the rest.

If the items depend on each other (in_order.py), `compute_in_order` comes before the round, or
replaces its result afterwards.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from itertools import count
from typing import Any

import torch

from teson.common.devices import start_fetch
from teson.common.imports import collect_garbage_rarely
from teson.launch import Refusal
from teson.launch.data import accelerators
from teson.launch.data.dealing.batches import tokens_in
from teson.launch.runtime.native import StepMetrics
from teson.launch.runtime.process import CHECKED_EPOCH_STEPS
from teson.launch.splitting import group as split_group
from teson.launch.state.isolation import Changes, ItemIsolation, written_in
from teson.launch.state.registry import StateRegistry
from teson.launch.state.values import (
    Numbers,
    ValueWriter,
    all_from_bytes,
    as_data,
    change_marker,
    digest,
    is_data,
    start_copies,
)
from teson.launch.tensor.sharded_tensor import owner_of
from teson.moe import routing

from . import findings, gpu_memory
from .expert_routing import ExpertRouting
from .gradients.earlier import USE, EarlierGradients
from .gradients.flat import FlatGradients
from .gradients.sharded import ShardedGradients
from .gradients.sparse import SparseGradients
from .rounds import (
    UNREPEATABLE,
    Item,
    RoundKind,
    Workers,
    is_power_of_two,
    sum_in_order,
)
from .sharding import ParameterSharding
from .side_effects import DOUBTS, SideEffects, needs_merging, unshared_in

_LATE = "changed late"  # In an item's report: a parameter whose summed gradient is incomplete.


class TrainingStep:
    """The script's side of one call of `job.accumulate`."""

    def __init__(
        self,
        call: str,
        function: Callable[[int], Any],
        items: list[Any],
        may_overlap: bool | None,
        registry: StateRegistry,
        workers: Workers,
        sharding: ParameterSharding | None,
        effects: SideEffects,
        load: Callable[[Item], bool],
        version: int,
        is_suspect: bool = False,
    ) -> None:
        """`call` names the step in messages. `function` takes the index of one of the `items`.

        `load` loads an item's input, and returns whether that equals its owner's. A call
        `is_suspect` if it has needed its order before, and then no check is only sampled."""
        self._load = load
        self._version = version
        self._call = call
        self._function = function
        self._items = items
        self._registry = registry
        self._workers = workers
        self._sharding = sharding
        self._effects = effects
        self._index = registry.index()
        compares = workers.count > 1 and (is_suspect or is_power_of_two(workers.step))
        self._isolation = ItemIsolation(self._index, call, may_write=False, compares=compares)
        self._isolation.keeps_writes = not workers.may_restart
        self._isolation.is_single = workers.keeps_writes
        self._sparse = SparseGradients(registry, is_sharded=sharding is not None)
        # `_is_explained` says whether `teson replay` examines this step.
        self._is_explained = workers.replayed_step == workers.step + 1
        self.gradients = self._make_gradients(not self._is_explained and may_overlap)
        parameters = list(self._index.trainable())
        self._earlier = EarlierGradients(parameters, self.gradients, workers, len(items))
        models = list(registry.of_type(torch.nn.Module).values())
        self._experts = ExpertRouting(models if self._index.has_experts else [], workers)
        self.gradient_digest: int | None = None  # of the latest sum
        self.losses: list[float] = []  # of the items, or NaN; empty while fast-forwarding
        self._values: list[Any] = []
        self._changes: list[Changes] = []
        self._total: torch.Tensor  # the sum, from `take_gradient` until `finish`
        # `.grad` may overwrite the sum once the step loop has logged it and audited the step.
        is_gpu = workers.device.type == "cuda"
        self._borrows = is_gpu and workers.may_restart and gpu_memory.CAN_BORROW
        # The sum and the results of `compute_in_order`, which the round only passes on.
        self._ordered: tuple[torch.Tensor, list[bytes]] | None = None
        self._take_later: Callable[[torch.Tensor], None] | None = None
        self._collect_as_usual: Callable[[], None] = lambda: None
        gpu_memory.give_back()
        workers.plan_memory(self._index.names, len(items), self.gradients.elements)

    def _make_gradients(self, may_overlap: bool | None) -> FlatGradients:
        trainable = self._index.trainable()
        sharding = self._sharding
        device = self._workers.device
        if not any(parameter.numel() for parameter in trainable):
            raise Refusal(
                f"{self._call} has no parameter to train; call job.keep(model=model) first"
            )
        if sharding is None:
            return FlatGradients(trainable, may_overlap, device)
        if len(self._items) > self._workers.lanes_max:
            raise Refusal(
                f"with --shards each item needs a lane, but {self._call} has {len(self._items)}; "
                f"start a run with a higher batch.lanes than {self._workers.lanes_max}"
            )
        # A module may have got new parameters since it was kept.
        trainable = {each: name for each, name in trainable.items() if each.numel()}
        if any(owner_of(each) is None for each in trainable):
            sharding.place({name: each for each, name in trainable.items()})
        sharding.check_sources(self._index.names)
        overlaps = may_overlap is not False
        degree = self._workers.split_degree
        return ShardedGradients(
            trainable, overlaps, device, sharding.group, sharding.dispatcher, degree
        )

    def compute(self, item: Item) -> bytes:
        """Leaves the item's gradient in `item.gradient`, and returns its serialized result.

        The script's state is as before afterwards, so any item may be computed in any order, and
        more than once, until `finish`. Under --shards, all workers of a replica call it together.
        """
        if self._ordered:
            return self._pass_on(item, *self._ordered)
        is_repeatable = self._load(item)
        result = self._compute(item)
        is_repeatable &= not (item.is_audit and any(_LATE in each for each in self._changes))
        return UNREPEATABLE if item.is_audit and not is_repeatable else result

    def compute_in_order(self, is_repeat: bool = False) -> None:
        """Computes all items on this worker, as plain Python would. All workers must call it.

        With `is_repeat`, the round has been held already, and the items' output is dropped."""
        shards = self._workers.shards

        def compute(item: Item) -> bytes:
            return self.compute(item._replace(ranks=shards))

        def park(buffer: torch.Tensor) -> torch.Tensor:
            return gpu_memory.to_host(buffer) if buffer.is_cuda else buffer

        self._isolation.keeps_writes = True
        with self._effects.in_order(is_repeat):
            count, lanes = len(self._items), self._workers.lanes_max
            total, results = sum_in_order(count, lanes, compute, self._allocate, park)
        # Each shard has added the same gradient. Their number is a power of two, so this is exact.
        self._ordered = total.div_(shards // self._workers.split_degree), results

    def _pass_on(self, item: Item, total: torch.Tensor, results: list[bytes]) -> bytes:
        """The first wave brings the whole sum to the round, and the other waves add zeros."""
        assert item.gradient is not None
        if item.is_first:
            item.gradient.release()  # On a device, that may be the previous lane's buffer.
        if item.number < self._workers.shards // self._workers.split_degree:
            item.gradient.flat.copy_(total)
        elif item.is_first:
            item.gradient.flat.zero_()
        has_item = not self._sharding or self._sharding.group.rank < item.ranks
        return results[item.number] if has_item else b""

    def _compute(self, item: Item) -> bytes:
        # A GPU has no room for another gradient, so the step's sum waits in host memory.
        if self._take_later and self._total.is_cuda:
            self._total = gpu_memory.to_host(self._total)
        if self._sharding is None:
            return self._run(item)
        assert isinstance(self.gradients, ShardedGradients)
        is_unchanged = _watch(self._effects.items[item.number])
        passes = count()

        def run(item: Item) -> bytes:
            if next(passes) and not is_unchanged():
                raise Refusal(
                    f"an item of {self._call} must be computed again, but the function has changed "
                    "it in place; let the function work on a copy"
                )
            return self._run(item)

        kind = RoundKind.accumulate
        return self._sharding.compute_wave(kind, run, item, self.gradients, is_unchanged)

    def repeat(self, item: Item) -> list[str]:
        """Computes a lane's first item twice, and returns the parameters whose gradients differ."""
        assert item.gradient is not None and item.is_first
        if self._isolation.is_single and not self._ordered:
            self._isolation.copy_buffers(bytes_max=math.inf)
        found = []
        for _ in range(2):
            self.compute(item._replace(listener=None))
            found.append(self.gradients.checksums(item.gradient.flat))
        return [name for name in found[0] if found[0][name] != found[1][name]]

    def _allocate(self) -> torch.Tensor:
        return gpu_memory.allocate(self.gradients.elements, self._workers.device)

    def _run(self, item: Item) -> bytes:
        routed = routing.Routing(self._experts.layers)
        number = item.number
        with self._effects.item(number) as effects, self._isolation.item(number) as changes:
            with self.gradients.collecting(item) as unused, routed.counting():
                value = None
                with accelerators.microbatch(item.number, changes), self._effects.calling(effects):
                    with self._earlier.microbatch(item, changes):
                        value = self._function(item.number)
                # The host will wait for these, and go on while a GPU stores the gradients.
                fetch_copies = start_copies(value)
                rows = self._sparse.indices()
                if self._is_explained:
                    is_whole = self._workers.split_degree == 1
                    trainable = self._registry.trainable() if is_whole else None
                    findings.of_item(item.number, len(self._items), _loss(value, {}), trainable)
        self._earlier.end_microbatch(item, changes, unused)
        if self.gradients.changed_late:
            changes[_LATE] = self.gradients.changed_late
        totals = routed.totals() if self._experts.layers else None
        if totals is not None and self._workers.split_degree > 1:
            totals[2:] = split_group.current.sum(totals[2:])  # the tokens of each expert
        if DOUBTS in effects:
            value = as_data(value)
        # The sum will probably arrive in the last item's buffer. The GPU is still busy with it.
        is_last = number + self._workers.items_at_once >= len(self._items)
        if is_last and self._borrows and item.gradient and not self._sharding:
            self.gradients.prepare_loan(item.gradient.flat)
        result = value, changes | effects, unused, totals, rows
        return ValueWriter(result, f"the value of {self._call}", copies=fetch_copies()).to_bytes()

    def take_gradient(self, total: torch.Tensor, results: list[bytes]) -> StepMetrics:
        """Takes the summed gradient and the results of all items, wherever they were computed.

        The native side calls it once, after the vote, and owns `total`. Only `.grad` may change
        here, since an audit may still compute items from the state with which the step began."""
        # A GPU has nothing to do until this call, so all other work comes after it.
        fetch_norms = start_fetch([self.gradients.norms_of_pieces(total, self._version)])
        # The results are many objects, which `finish` frees. Collections in between would take
        # them for long-lived, and so cause a full collection every few steps.
        self._collect_as_usual = collect_garbage_rarely()
        numbers: Numbers = {}
        decoded = all_from_bytes(results, self._workers.device, numbers)
        self._values, self._changes, unused, routed, rows = map(list, zip(*decoded))
        self.losses = [_loss(value, numbers) for value in self._values]
        if any("failure" in each for each in self._changes):  # `finish` raises that exception.
            self._collect_as_usual()
            return StepMetrics(loss=math.nan, learning_rate=math.nan, is_empty=True)
        self._total = total

        def take(total: torch.Tensor) -> None:
            absent = self._earlier.settle(self._changes, unused)
            with self._sparse.taking(rows):
                self.gradients.take(total, absent, self._borrows)

        if self._borrows:
            self.gradients.prepare_loan(total)
            self._take_later = take
        elif self._earlier.exist and self._may_be_discarded():  # An addition cannot be undone.
            self._total = total.clone()
            self._take_later = take
        else:
            take(total)
        if self._is_explained:
            findings.of_parameters(self.gradients.norms(total))
        optimizers = list(self._registry.of_type(torch.optim.Optimizer).values())
        rate = optimizers[0].param_groups[0].get("lr") if optimizers else None
        squares = self.gradients.squares(*fetch_norms())
        self.gradient_digest = digest(repr(squares))
        return StepMetrics(
            sum(self.losses),
            math.nan if rate is None else float(rate),
            math.sqrt(math.fsum(squares)),
            sum(map(tokens_in, self._items)),
            self.gradient_digest,
            *self._experts.take(routed),
        )

    def _may_be_discarded(self) -> bool:
        """Whether `review` may find that the round's items depend on each other."""
        if self._ordered or not self._workers.may_restart:
            return False
        return needs_merging(self._changes) or bool(self._cause_in_model())

    def _cause_in_model(self, counts_writes: bool = True) -> str:
        for report in self._changes:
            if USE in report:
                return f"{report[USE]} uses .grad in a microbatch"
            if _LATE in report:
                return f"a second backward() changes the gradient of {report[_LATE]}"
        written = written_in(self._changes) if counts_writes else ""
        return written or unshared_in(self._changes)

    @property
    def cause_of_order(self) -> str:
        """Why these items need their order, or "". Between the round and `review`, it follows from
        the shared reports alone, and so is the same on all workers."""
        return self._cause_in_model()

    def review(self) -> list[bytes] | None:
        """Checks that the items were independent, and otherwise computes them again in order.

        Call it after the round, whose audit needs the discarded result, and before `finish`.
        Returns the new results if there are any. Under --shards, it is a collective."""
        self._is_explained = False
        is_divided = self._workers.may_restart and not self._ordered
        counts_writes = not self._isolation.has_kept_all(len(self._items))
        is_exact = not (is_divided and self._cause_in_model(counts_writes))
        if is_exact and self._effects.review(self._changes, is_computed=True):
            return None
        if not self._take_later:
            for parameter in self._index.trainable():
                parameter.grad = None
        self._take_later = None
        vars(self).pop("_total", None)
        self._collect_as_usual()
        self.compute_in_order(is_repeat=True)
        assert self._ordered is not None
        total, results = self._ordered
        is_in_place = total.device == self._workers.device
        self.take_gradient(total if is_in_place else self._allocate().copy_(total), results)
        self._effects.review(self._changes, is_computed=True)
        return results

    def finish(self, results: list[bytes]) -> list[Any]:
        """Applies what the items have changed besides `.grad`, and returns their values.

        Every worker calls it once, after `review`. Until then, an audit may compute
        items again, and so needs the state with which the step began. From here on no item can be
        computed. A worker that fast-forwards has only the logged `results`, and changes nothing.

        In a call of a replicated actor, this raises the exception of an item that has failed."""
        # A failed item raises here, before anything has changed.
        self._effects.finish(self._changes)
        self._isolation.merge(self._changes)
        # The sum's buffer is free only now, so that `.grad` may take it over.
        if self._take_later:
            total = self._total
            self._take_later(total if total.is_cuda else self._allocate().copy_(total))
            self._take_later = None
        self._earlier.free()
        self._ordered = None
        accelerators.merge(self._changes)
        vars(self).pop("_total", None)  # Its memory is freed with the last `.grad`.
        if CHECKED_EPOCH_STEPS and self._workers.items_at_once == 1:
            findings.of_step(self._workers.step, self._index.trainable())
        # The biases change only now, since an audit repeats items after the sum.
        self._experts.balance()
        self._changes = []
        self._collect_as_usual()
        # A fast-forwarding worker gets only the results, and no call of `take_gradient`.
        return self._values or [each[0] for each in all_from_bytes(results, self._workers.device)]


def _watch(item: object) -> Callable[[], bool]:
    """Returns a function that tells whether `item` is known to be unchanged since this call."""
    held: list[torch.Tensor] = []
    before = change_marker(item, held) if is_data(item) else None
    return lambda: change_marker(item, held) == before


def _loss(value: Any, numbers: Numbers) -> float:
    loss = value.get("loss", "") if isinstance(value, dict) else value
    if isinstance(loss, torch.Tensor) and loss.is_cuda and loss.numel() == 1:
        loss = numbers.get(id(loss), loss)
    try:
        return float(loss)
    except (TypeError, ValueError, RuntimeError):
        return math.nan
