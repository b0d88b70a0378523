"""The internal interface on which `Job` and the integrations are built."""

from __future__ import annotations

import enum
import json
import os
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import Any, TypeVar

import torch

from teson.common.dependency import losses, optional_groups
from teson.launch import NamedObjects, Refusal, Unsupported, compat
from teson.launch.data.dealing.batches import DeferredBatch
from teson.launch.data.dealing.dealer import Dealer
from teson.launch.data.loaders import journal_of
from teson.launch.profiling import recorder
from teson.launch.profiling.recorder import Phase
from teson.launch.runtime import randomness
from teson.launch.runtime.call_site import caller, location, source_line
from teson.launch.splitting.items import run_split
from teson.launch.state.attributes import unkept_attributes
from teson.launch.state.isolation import Changes, ItemIsolation, no_changes, written_in
from teson.launch.state.registry import StateRegistry, UncomparedState
from teson.launch.state.values import ValueWriter, all_from_bytes, as_data, digest, from_bytes
from teson.notices import Cost, NotChecked, show

from . import in_order
from .expert_routing import layers_for
from .position import took_another_path
from .rounds import Claims, Item, Round, RoundKind, Version, Workers
from .script_state import ScriptState
from .sharding import ParameterSharding
from .side_effects import DOUBTS, SideEffects, unshared_in
from .training_step import TrainingStep

T = TypeVar("T")


class Mode(enum.Enum):
    """Which workers run the present code. A round can start only in the mode SCRIPT."""

    SCRIPT = enum.auto()  # All workers run the code.
    CALLBACK = enum.auto()  # All workers run the code, but only the leader writes and reports.
    ALONE = enum.auto()  # Only this worker runs the code: an item, or the main process's guard.
    REPEATING = enum.auto()  # This worker repeats a guarded block, but the main process writes.


class StepRunner:
    """Runs a script's loops and rounds.

    A *round* divides a list of *items* among the workers, and gives every worker all results. The
    functions that compute items take an item's index."""

    def __init__(self, workers: Workers) -> None:
        self.workers = workers
        self.sharding: ParameterSharding | None = workers.sharding
        self.registry = StateRegistry(self._prepare)
        self.dealer = Dealer(self)
        self.script = ScriptState(workers, self.registry, self.dealer)
        if self.sharding:
            self.sharding.group.name_of = self._name_of
        self._mode = Mode.SCRIPT
        self._is_checked = False  # whether the registry was checked since its last addition
        self.is_in_item = False  # No other worker runs this code.
        self.losses: list[float] = []  # of the latest step, as TrainingStep.losses
        # This function ends a guarded block's isolation, so that the waiting workers run the block
        # too.
        self.share_guarded_block: Callable[[], None] = lambda: None
        self._may_overlap: bool | None = False if os.environ.get("TESON_NO_OVERLAP") else None

    @property
    def is_local(self) -> bool:
        """Whether an item or a callback is running, in which a round just calls its function."""
        return self._mode != Mode.SCRIPT

    @property
    def is_replicated(self) -> bool:
        """Whether all workers run the present code."""
        return self._mode in (Mode.SCRIPT, Mode.CALLBACK)

    @property
    def defers_to_leader(self) -> bool:
        """Whether the leader runs this same code, and does the writing and reporting."""
        if self._mode == Mode.CALLBACK:
            return self.workers.rehearses or not self.workers.leads
        return self._mode == Mode.REPEATING

    @property
    def is_unused(self) -> bool:
        """Whether the script has neither kept anything nor joined."""
        return not (self.is_local or self.registry.objects or self.script.has_joined)

    @property
    def is_live(self) -> bool:
        """Whether this worker has joined, and neither fast-forwards nor rehearses."""
        return self.script.has_joined and not (
            self.script.position.target or self.workers.rehearses
        )

    def shard(self, module: torch.nn.Module | torch.Tensor) -> None:
        """Assigns each of the module's parameters to an owner, if the run has shards."""
        degree = self.workers.expert_parallel
        layers = layers_for(module, degree, self.workers.shards) if degree else []
        if self.sharding and not self.sharding.group.in_wave:
            if isinstance(module, torch.Tensor):
                self.sharding.place({"a tensor": module})
            else:
                self.sharding.place_module(module, layers)

    def _name_of(self, storage: object) -> str | None:
        """Returns the name of the kept tensor that has this sharded storage."""
        tensors = self.registry.tensors().items()
        return next((name for t, name in tensors if getattr(t, "backing", None) is storage), None)

    def _prepare(self, kept: Any) -> None:
        """Makes a newly kept object ready for several workers."""
        if isinstance(kept, torch.nn.Module) or getattr(kept, "requires_grad", False):
            self.shard(kept)
        elif journal := journal_of(kept):
            journal.starter.is_kept = kept in self.registry.loaders.values()
        elif isinstance(kept, torch.amp.GradScaler):
            # A scaler initializes in its first `scale`, which a worker without an item never calls.
            kept.scale(torch.zeros((), device=self.workers.device))

    def keep(self, objects: NamedObjects) -> None:
        """Registers state by name."""
        for name, kept in objects.items():
            self.registry.add(name, kept, is_initial=self.workers.step == 0)
        self._is_checked = False

    def keep_attributes(self, actor: object) -> None:
        """Registers the modules, optimizers and schedulers that an actor has not kept."""
        optim = torch.optim
        updaters = optim.Optimizer, optim.lr_scheduler.LRScheduler, torch.amp.GradScaler
        for kinds in ((torch.nn.Module, torch.nn.Parameter), updaters):
            if found := unkept_attributes(actor, kinds, self.registry):
                self.keep(found)

    @contextmanager
    def calling(self, function: object) -> Iterator[None]:
        """Surrounds a round, and lets the census find the references that its function holds."""
        outer, self.registry.function = self.registry.function, function
        try:
            yield
        finally:
            self.registry.function = outer

    def step(
        self, function: Callable[[int], T], items: list[Any], overlap: bool, steps_left: int | None
    ) -> list[T]:
        """Runs a round that adds the items' gradients to `.grad`, and returns their values.

        Every worker calls it with equal items, between two boundaries of a loop. It returns once
        the step is committed, whichever workers die meanwhile."""
        with self.workers.ending_at_refusal(), recorder.current.phase(Phase.BOOKKEEPING):
            return self._step(function, items, overlap, steps_left)

    def _step(
        self, function: Callable[[int], T], items: list[Any], overlap: bool, steps_left: int | None
    ) -> list[T]:
        number = self.workers.step  # Items may be repeated after the step has been counted.

        def run_item(index: int) -> T:
            with self.locally(index, step=number):
                return self._run_item(RoundKind.accumulate, function, index)

        self.dealer.announce(items)
        claims = _claims(RoundKind.accumulate)
        effects = self.script.surroundings.side_effects(
            RoundKind.accumulate, claims["call"], items.copy()
        )
        ordering = self.script.surroundings.ordering
        step = TrainingStep(
            call=self._describe(claims),
            function=run_item,
            items=items,
            may_overlap=overlap and self._may_overlap,
            registry=self.registry,
            workers=self.workers,
            sharding=self.sharding,
            effects=effects,
            load=partial(self._load_input, items, effects),
            version=self.script.version,
            is_suspect=claims["the code"] in ordering.streaks,
        )
        if not self._is_checked:
            self.script.surroundings.check_kept()
            for loss in losses(optional_groups(compat)) if self.workers.leads else ():
                self.workers.warn(NotChecked(loss))
            self._is_checked = True
        claims["the trainable parameters"] = digest(repr(step.gradients.layout()))
        is_computed = self.workers.may_restart and not self.script.position.target
        if is_computed and ordering.is_due(claims["the code"]):
            claims["the order of the items"] = "fixed"
            step.compute_in_order()
        round_ = Round(
            kind=RoundKind.accumulate,
            claims=claims,
            items=items,
            compute=step.compute,
            take_gradient=step.take_gradient,
            elements=step.gradients.elements,
            steps_left=steps_left,
            repeat=step.repeat,
        )
        results = self.script.run(round_)
        if is_computed:
            ordering.note(claims["the code"], step.cause_of_order, len(items))
        if amended := step.review():
            self.script.position.frames[-1].amend(amended)
        if is_computed:
            self.workers.settle(round_, amended or results, step.gradient_digest)
        effects.take_leaders_times(self.broadcast)
        values = step.finish(results)
        self.losses = step.losses
        if overlap:
            self._may_overlap = step.gradients.may_overlap
        return values

    def _run_item(self, kind: RoundKind, function: Callable[[int], T], index: int) -> T:
        trains = kind == RoundKind.accumulate
        with recorder.current.phase(Phase.PASS if trains else Phase.OTHER_ITEM):
            if self.workers.split_degree == 1 or kind == RoundKind.once:
                return function(index)
            models = self.registry.of_type(torch.nn.Module).values()
            return run_split(partial(function, index), models, trains=trains)

    def may_deal(self) -> bool:
        """Whether a loader that is read from here on may yield DeferredBatches."""
        if self.is_local or threading.current_thread() is not threading.main_thread():
            return False
        if self.workers.call:  # All workers of a replicated actor must see a loader's exception.
            return False
        self.script.join()
        return self.script.version >= Version.DEALT_BATCHES

    def load_round(self, count: int, identity: int, load: Callable[[int], bytes]) -> list[bytes]:
        """Calls `load` for each item of the coming step, on the worker that will compute the item.

        Returns all results. `identity` is a digest of the items' indices."""
        claims: Claims = {"call": "the loading of a step's batches", "their indices": identity}

        def compute(item: Item) -> bytes:
            with recorder.current.phase(Phase.LOADING):
                return load(item.number)

        return self.script.load(Round(RoundKind.load, claims, [None] * count, compute))

    def _load_input(self, items: list[Any], effects: SideEffects, item: Item) -> bool:
        """Loads a deferred item. Returns whether its batch equals the one that its owner has."""
        batch = items[item.number]
        has_item = not self.sharding or self.sharding.group.rank < item.ranks
        if type(batch) is not DeferredBatch or not has_item:
            return True
        if batch.is_fetched or batch.is_loaded:
            effects.items[item.number] = batch.load()
        else:
            effects.take_input(item.number, batch.load())
        return self.dealer.check(batch)

    def _describe(self, claims: Claims) -> str:
        """Names a round in messages. A script with a Trainer has no `job` call to name."""
        return "the Trainer" if self.registry.of_type(UncomparedState) else str(claims["call"])

    def run_round(
        self, kind: RoundKind, function: Callable[[int], T], items: list[Any], first: int = 0
    ) -> list[T]:
        """Runs a round without gradients, and returns the items' values.

        A call may take its items in several rounds. `first` counts those of its earlier rounds,
        and the items get the seeds that they would get in a single round."""
        if self.is_local or not items:
            return [function(index) for index in range(len(items))]
        with self.workers.ending_at_refusal():
            return self._run_round(kind, function, items, first)

    def _run_round(
        self, kind: RoundKind, function: Callable[[int], T], items: list[Any], first: int
    ) -> list[T]:
        claims = _claims(kind)
        call = self._describe(claims)
        isolation = ItemIsolation(self.registry.index(), call, may_write=kind == RoundKind.once)
        isolation.keeps_writes = not self.workers.may_restart
        isolation.is_single = self.workers.keeps_writes
        inputs = items.copy()
        effects = self.script.surroundings.side_effects(kind, claims["call"], inputs)
        frame = self.script.position.frames[-1]
        key = kind.name, frame.index, frame.counts.get(kind, 0) - (first > 0)

        def run_item(item: Item) -> bytes:
            with effects.item(item.number) as report:
                with self.locally(key, first + item.number), isolation.item(item.number) as changes:
                    value = None
                    with effects.calling(report):
                        value = self._run_item(kind, function, item.number)
            if DOUBTS in report:
                value = as_data(value)
            return ValueWriter((value, changes | report), f"the value of {call}").to_bytes()

        def compute(item: Item) -> bytes:
            batch = items[item.number]
            if type(batch) is DeferredBatch:  # The workers take such items in turn.
                batch.source.expect_every(self.workers.items_at_once, batch.position)
            self._load_input(items, effects, item)
            if self.sharding:
                return self.sharding.compute_wave(kind, run_item, item)
            return run_item(item)

        def compute_and_free(item: Item) -> bytes:
            result = compute(item)
            if type(batch := items[item.number]) is DeferredBatch:
                batch.release()
                effects.drop_input(item.number)
            return result

        def compute_in_order(is_repeat: bool) -> list[bytes]:
            isolation.keeps_writes = True
            with effects.in_order(is_repeat):
                shards = self.workers.shards
                return [compute_and_free(Item(n, ranks=shards)) for n in range(len(items))]

        def pass_on(item: Item) -> bytes:
            has_item = not self.sharding or self.sharding.group.rank < item.ranks
            return ordered[item.number] if has_item else b""

        self.script.join()
        is_computed = self.workers.may_restart and not self.script.position.target
        is_forced = is_computed and in_order.IS_FORCED and kind == RoundKind.map
        ordered = compute_in_order(is_repeat=False) if is_forced else []
        run = pass_on if ordered else compute_and_free
        round_ = Round(kind, claims, items, run, is_continued=first > 0)
        serialized = self.script.run(round_)
        values, reports = _unpacked(serialized, self.workers.device)
        is_divided = is_computed and not (ordered or isolation.has_kept_all(len(items)))
        needs_order = is_divided and (written_in(reports) or unshared_in(reports))
        if needs_order or not effects.review(reports, is_computed):
            serialized = compute_in_order(is_repeat=True)
            self.script.position.frames[-1].amend(serialized)
            values, reports = _unpacked(serialized, self.workers.device)
            effects.review(reports, is_computed=True)
        if is_computed and kind == RoundKind.map:
            self.workers.settle(round_, serialized, None)
        effects.take_leaders_times(self.broadcast)
        effects.finish(reports)
        isolation.merge(reports)
        self.script.surroundings.release()
        return values

    def once(self, function: Callable[[], T]) -> T:
        """Calls `function` on the leader, and returns its value on all workers."""
        return self.run_round(RoundKind.once, lambda _: function(), [None])[0]

    def from_leader(self, value: T, name: str = "") -> T:
        """Returns the leader's `value`, at less cost than `once`.

        Workers may reach a call with a `name` from different lines."""
        if self.is_local:
            return value
        kind = RoundKind.once
        claims = _claims(kind, name)

        def send(_: Item) -> bytes:
            subject = f"the value of {self._describe(claims)}"
            return ValueWriter((value, no_changes()), subject).to_bytes()

        compute = partial(self.sharding.compute_wave, kind, send) if self.sharding else send
        (serialized,) = self.script.run(Round(kind, claims, [None], compute, runs_script=False))
        self.script.surroundings.release()
        found: T = from_bytes(serialized, self.workers.device)[0]
        return found

    def broadcast(self, value: T) -> T:
        """Returns the leader's JSON `value`. A worker that is not live keeps its own value."""
        if not self.is_live:
            return value
        claims: Claims = {"call": "a barrier or a guard of the main process"}
        round_ = Round(RoundKind.once, claims, [None], lambda _: json.dumps(value).encode())
        found: T = json.loads(self.script.broadcast(round_)[0])
        return found

    @contextmanager
    def in_guarded_block(self, is_main: bool, guard: str | None) -> Iterator[None]:
        """Surrounds a guarded block, which may read sharded weights. Only `is_main` saves.

        `guard` is the place of the script's guard, for messages."""
        outer = self._mode
        share_outer = self.share_guarded_block
        self._mode = Mode.ALONE if is_main else Mode.REPEATING
        self.share_guarded_block = lambda: None
        try:
            with self.sharding.group.reading(guard) if self.sharding else nullcontext():
                yield
        finally:
            self._mode = outer
            self.share_guarded_block = share_outer

    @contextmanager
    def locally(
        self, *key: object, replicated: bool = False, step: int | None = None
    ) -> Iterator[None]:
        """Surrounds an item, or a callback that is `replicated` on all workers.

        Random numbers within the block depend only on the script's seed, the step and `key`."""
        outer = self._mode
        was_in_item = self.is_in_item
        self.is_in_item |= not replicated
        sharding = self.sharding if replicated and not self.is_local else None
        if not self.is_local:  # Nested code keeps the outer mode.
            self._mode = Mode.CALLBACK if replicated else Mode.ALONE
        if step is None:
            step = self.workers.step
        try:
            with randomness.seeded(torch.initial_seed(), step, *key):
                with sharding.diverging() if sharding else nullcontext():
                    yield
        finally:
            self._mode = outer
            self.is_in_item = was_in_item

    def check_microbatches(self, count: int, found: str) -> None:
        """Raises Refusal, ending with `found`, if `count` microbatches leave a replica idle."""
        wanted = self.workers.items_at_once
        who = "workers" if self.workers.split_degree == 1 else "groups of workers"
        problem = f"{wanted} {who} need as many microbatches in a step, but {found}"
        if count <= wanted - wanted // self.workers.replicas:
            raise Refusal(problem)
        if count < wanted:
            show(Cost(f"{problem}. Some only hold their shard"), "warning")

    def check_optimizer(self, optimizer: torch.optim.Optimizer) -> None:
        """Raises Refusal if this optimizer's step would bypass the job, or be lost in a restart."""
        if self.is_local:
            return
        if self.workers.step == 0:
            raise Unsupported(
                "the script steps an optimizer outside the loop of transformers.Trainer, and has "
                "not called job.accumulate(), so each worker would do all the work alone"
            )
        if len(self.script.position.frames) > 1 and id(optimizer) not in self.registry.parts():
            raise Refusal(
                f"the script steps a {type(optimizer).__name__} whose state a restart would lose; "
                "pass it to job.keep() before the loop"
            )

    def end(self) -> None:
        """Tells the other workers that the script has ended."""
        if self.script.position.target:
            raise took_another_path("it has ended before the saved step")
        if self.workers.call:  # The run would count as completed, and could not be resumed.
            raise Refusal("a replicated actor cannot exit; return, and let its owner call stop()")
        self.script.surroundings.absent.check_leader()
        self.workers.end()


def _unpacked(results: list[bytes], device: torch.device) -> tuple[list[Any], list[Changes]]:
    """Returns the values and the reports of items without gradients."""
    values, reports = zip(*all_from_bytes(results, device))
    return list(values), list(reports)


def _claims(kind: RoundKind, name: str = "") -> Claims:
    """Returns what the workers compare to know that they have reached the same call."""
    if name:
        return {"call": name}
    frame = caller()
    call = f"job.{kind.name}() at {location(frame)}"
    file = frame.f_code.co_filename.split("/")[-1]
    return {"call": call, "the file": file, "the code": source_line(frame)}
