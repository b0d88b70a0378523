"""Counts a rank's steps, and reports a fingerprint of each.

An iteration of a script may make several updates: with two optimizers, or with one for each
parameter group in turn, as DeepSpeed does. We call the parameters of one update a *unit*. The
updates of the *leading* unit are the steps, and another unit takes the lead once it is
updated more often.

Nothing is left on the script's objects, which may be pickled or copied.
"""

from __future__ import annotations

import itertools
import math
import struct
import time
import traceback
import weakref
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any

from teson.common.dependency import Original
from teson.torchrun import messages, patches, sampling
from teson.torchrun.collectives import issued_collectives
from teson.torchrun.link import Claim, Link
from teson.torchrun.messages import Verdict
from teson.torchrun.passes import Passes, observer
from teson.torchrun.restart import census
from teson.torchrun.restart.continuation import Continuation

if TYPE_CHECKING:
    from torch import Tensor
    from torch.nn import Module
    from torch.optim import Optimizer

_SAMPLED_RANKS_MAX = 64  # The controller stores every full sample, so not all ranks send one.
_ROUND_STEPS = 16  # as in resume_check.cpp
# Once a script has left its state alone between so many steps, we sample only after each update.
_STEADY_STEPS = 256


@dataclass(eq=False)
class Unit:
    """The parameters that one call of `optimizer.step()` updates."""

    optimizer: weakref.ref[Optimizer]
    parameter_ids: list[int]  # torch cannot swap a tensor that has a weak reference.
    layout: int  # a hash of the parameters' shapes
    number: int = field(default_factory=itertools.count().__next__)
    is_new: bool = True  # The unit has not been updated yet.
    has_led: bool = False  # An update of this unit has been reported as a step.
    steady_steps: int = 0  # Counts consecutive steps that began with the previous step's state.
    is_wrapper: bool = False  # This optimizer's step only calls other optimizers' steps.


@dataclass
class Update:
    """One call of `optimizer.step()`, with the samples that were taken around it."""

    unit: Unit
    before: sampling.Spot | None = None  # Hashing waits for the GPU, so it is done later.
    sample: messages.Sample | None = None  # a full sample from before the update
    fingerprint: messages.Step | None = None
    collectives: int = 0  # the number of collectives that the rank had issued when the update ended


@dataclass
class Round:
    """The steps after a start, a load or a save, in which each unit is sampled in full once.

    The sample is taken before the unit's next update, so it shows the state as of `step`.
    """

    step: int
    sampled: set[Unit] = field(default_factory=set)
    updated_ids: set[int] = field(default_factory=set)


class HandWritten:
    """Stands in for the optimizer of a script that updates its weights without torch.optim."""

    def __init__(self, model: Module) -> None:
        self.model = weakref.ref(model)
        self.param_groups = [{"params": list(model.parameters())}]
        self.state: dict[Tensor, Any] = {}


class Steps:
    """Hooks all optimizers of this process, and sends the controller a fingerprint of each step.

    A fingerprint has digests of the weights and the optimizer state before and after the update,
    and of the step's inputs. The controller compares a restart's fingerprints with the earlier
    ones.
    """

    def __init__(self, link: Link) -> None:
        self.count = 0  # the steps that this process has made
        self.saved_count = 0  # `count` at the latest save or snapshot
        self.updates_within_steps = 0  # counts the updates that are no steps, as under LocalSGD
        self.on_step: list[Callable[[], None]] = []  # called just before a step is reported
        self._link = link
        self.continuation = Continuation(link, self._find_weights)
        self.passes = Passes(link, self._on_model, self.continuation)
        # The units of each optimizer, by the id of the unit's first parameter.
        self._units = weakref.WeakKeyDictionary[Any, dict[int, Unit]]()
        self._lead: Unit | None = None
        self._update: Update | None = None  # the update that is under way
        # The first update since the last step, for each unit that does not lead.
        self._others: dict[Unit, Update] = {}
        self._round = Round(step=0)
        self._last_state: sampling.State | None = None
        self._last_step: messages.Step | None = None
        self._passes_sat_out = 0
        self._last_time: float | None = None
        self._has_optimizer = False
        self._hand_written: Any = None

    def install(self) -> None:
        from torch.optim.optimizer import (
            register_optimizer_step_post_hook,
            register_optimizer_step_pre_hook,
        )

        self.passes.install()
        before = observer(self._link, self._before_update)
        after = observer(self._link, self._after_update)

        @patches.STEPS.wrap("torch.optim:Optimizer.__init__")
        def init(
            plain_init: Original, optimizer: Optimizer, /, *args: Any, **keywords: Any
        ) -> None:
            plain_init(optimizer, *args, **keywords)
            self._link.guarded(self._on_optimizer, optimizer)

        def load_state_dict(plain_load: Original, *args: Any, **keywords: Any) -> Any:
            if self._hand_written:  # Loading changes the weights, but must not count as a step.
                self._link.guarded(self.notice_hand_written_update)
                self._update = None
            result = plain_load(*args, **keywords)
            self._link.guarded(self.continuation.on_load)
            return result

        patches.STEPS.wrap("torch.nn:Module.load_state_dict")(load_state_dict)
        patches.STEPS.wrap("torch.optim:Optimizer.load_state_dict")(load_state_dict)

        @patches.STEPS.wrap("torch.utils.data:DataLoader.__iter__")
        def begin_pass(plain_iter: Original, loader: object) -> Any:
            self._link.guarded(self.continuation.on_pass, loader)
            return plain_iter(loader)

        @patches.STEPS.wrap("torch.utils.data.dataloader:_BaseDataLoaderIter.__next__")
        def next_batch(plain_next: Original, batches: Any) -> Any:
            place = self._link.guarded(self.continuation.before_batch, not batches._num_yielded)
            batch = plain_next(batches)
            if place:
                self._link.guarded(self.continuation.after_batch, place)
            return batch

        register_optimizer_step_pre_hook(lambda optimizer, *_: before(optimizer))
        register_optimizer_step_post_hook(lambda optimizer, *_: after(optimizer))
        _watch_cuda_graphs(self._link, self.passes, before, after)

    def state(self) -> sampling.State:
        """Returns the digests of the leading unit's weights and optimizer state."""
        optimizer = self._lead.optimizer() if self._lead else None
        return self._digests(None if optimizer is None else sampling.spot_sample(optimizer))

    def parameters(self) -> list[Tensor]:
        """Returns all parameters that any optimizer has updated so far."""
        return [each for optimizer in self._units for each in _by_id(optimizer).values()]

    def has_optimizer_state(self) -> bool:
        if self._last_state and self._last_state.optimizer:  # The optimizer may be gone by now.
            return True
        states = (state for each in self._units for state in each.state.values())
        return any(value is not None for state in states for value in sampling.leaves(state))

    def sample_all(self, is_of_snapshot: bool = False) -> None:
        """Sends a full sample of every unit, as the reference for a later resume."""
        self.saved_count = self.count
        for optimizer, units in self._units.items():
            known = _by_id(optimizer)
            for unit in (each for each in units.values() if not each.is_wrapper):
                parameters = [known[each] for each in unit.parameter_ids if each in known]
                if sample := self._full_sample(unit.number, optimizer, parameters):
                    sample.is_of_snapshot = is_of_snapshot
                    self._link.send(replace(sample, step=self.count, is_saved=True))
        if is_of_snapshot:
            self.continuation.on_snapshot()
        else:
            self._round = Round(self.count)
            self._link.guarded(self.continuation.on_export)

    def notice_hand_written_update(self) -> None:
        """Counts a step if a script without an optimizer has changed its weights."""
        update = self._update
        if self._hand_written and update and self._digests(update.before) != self.state():
            self._after_update(self._hand_written)

    def sit_out_pass(self) -> None:
        """Counts a pass that only other ranks make, and a step once they have made its passes."""
        last = self._last_step
        self._passes_sat_out += 1
        if last and self.passes.seen.backward_passes + self._passes_sat_out >= last.passes:
            self.passes.reset()
            same = replace(last, weights_before=last.weights, optimizer_before=last.optimizer)
            self._report(replace(same, inputs=0, random=0, loss=None, has_idle_rank=True))

    def _find_weights(self) -> list[int]:
        spots = map(sampling.spot_weights, census.optimizers)
        return [sampling.digest(each, self._link.rank) for each in spots]

    def _on_optimizer(self, optimizer: Optimizer) -> None:
        self._has_optimizer = True
        census.optimizers.add(optimizer)
        self._hand_written = None

    def _on_model(self, model: Module) -> bool:
        """Returns whether the script has no optimizer, so that every model call must be watched."""
        if self._has_optimizer:
            return False
        self.notice_hand_written_update()
        if not self._hand_written or self._hand_written.model() is None:
            self._hand_written = HandWritten(model)
            census.optimizers.add(self._hand_written)
            self._lead = self._update = None
        if not self._update:
            self._update = self._begin_update(self._hand_written)
        return True

    def _before_update(self, optimizer: Optimizer) -> None:
        self._update = self._begin_update(optimizer)

    def _begin_update(self, optimizer: Optimizer) -> Update | None:
        """Takes the samples that are due before an update. Returns None for a fake update."""
        parameters = sampling.parameters_of(optimizer)
        unit = self._unit_of(optimizer, parameters)
        if unit is None or unit.is_wrapper:
            return None
        update = Update(unit)
        if self._lead is None or self._lead.optimizer() is None or not self._lead.has_led:
            self._lead = unit
        is_pending = self._link.verdict == Verdict.PENDING
        is_steady = unit is self._lead and unit.steady_steps > _STEADY_STEPS
        if is_steady and not (is_pending or self._is_in_round() or self._hand_written):
            return update
        if unit is self._lead or unit.is_new or unit.has_led or unit in self._others:
            update.before = sampling.spot_sample(optimizer)
        if is_pending and unit is self._lead and self._digests(update.before) != self._last_state:
            self._round = Round(self.count)  # The script may have loaded its checkpoint just now.
        is_due = self._is_in_round() and unit not in self._round.sampled
        if is_due or (is_pending and unit.is_new):
            update.sample = self._full_sample(unit.number, optimizer, parameters)
        return update

    def _unit_of(self, optimizer: Optimizer, parameters: list[Tensor]) -> Unit | None:
        """Finds or creates the unit of these parameters. Returns None for a fake update."""
        if not parameters:
            return None
        unit = self._units.get(optimizer, {}).get(id(parameters[0]))
        if unit is None:
            if optimizer is not self._hand_written and self._is_fake(optimizer, parameters):
                return None
            self._link.join(Claim.TRAINS)
            shapes = [tuple(each.shape) for each in sampling.trained(parameters)]
            layout = sampling.hash_of(repr(shapes).encode(), self._link.rank)
            unit = Unit(weakref.ref(optimizer), [], layout)
            self._units.setdefault(optimizer, {})[id(parameters[0])] = unit
        if len(unit.parameter_ids) != len(parameters):
            unit.parameter_ids = list(map(id, parameters))
        return unit

    def _is_fake(self, optimizer: Optimizer, parameters: list[Tensor]) -> bool:
        """Whether a library steps with zero gradients, only to create state that it then loads."""
        if self.passes.seen.began and any(_rates_of(optimizer)):
            return False
        # A real first step may have a learning rate of zero, and no gradient in this rank's shard.
        if self.passes.seen.backward_passes:
            callers = (frame.f_code.co_name for frame, _ in traceback.walk_stack(None))
            return "_init_optim_state" in callers  # of torch.distributed.checkpoint
        gradients = [each.grad for each in parameters if each.grad is not None]
        return bool(gradients) and not any(each.any() for each in sampling.local_shards(gradients))

    def _after_update(self, optimizer: Optimizer) -> None:
        """Completes the update's fingerprint, and reports a step if the unit leads."""
        update = self._update
        self._update = None
        if update is None or update.unit.optimizer() is not optimizer:
            for wrapper in self._units.get(optimizer, {}).values():
                wrapper.is_wrapper = wrapper.is_new
            return
        unit = update.unit
        unit.is_new = False
        if self._is_in_round() and unit not in self._round.sampled:
            self._add_to_round(update)
        if update.before or unit is self._lead:
            after = sampling.spot_sample(optimizer)
            seen = self.passes.seen
            sampling.fetch(*update.before or (), *after, seen.inputs, seen.losses)
            before = self._digests(update.before) if update.before else self._last_state
            unit.steady_steps = unit.steady_steps + 1 if before == self._last_state else 0
            update.fingerprint = self._fingerprint(
                unit, optimizer, before or sampling.State(), self._digests(after)
            )
        if unit is not self._lead:
            self._on_other_update(update)
        if unit is self._lead and update.fingerprint:
            unit.has_led = True
            self._others.clear()
            self._report(update.fingerprint)
        self.passes.end()

    def _on_other_update(self, update: Update) -> None:
        """Handles an update of a unit that does not lead, such as a GAN's discriminator.

        A unit that is updated twice between two steps of the leading unit takes the lead.
        """
        update.collectives = sum(issued_collectives().values())
        first = self._others.setdefault(update.unit, update)
        # One rank may train a model by itself, such as a linear probe. Those updates are no steps.
        is_private = self._link.world_size > 1 and 0 < first.collectives == update.collectives
        if first is update or is_private:
            return
        self._lead = update.unit
        if self._link.verdict == Verdict.PENDING:
            self._round = Round(self.count)
            for each in self._others.values():
                self._add_to_round(each)
        if first.fingerprint:
            self._report(first.fingerprint)

    def _is_in_round(self) -> bool:
        return self.count < self._round.step + _ROUND_STEPS

    def _add_to_round(self, update: Update) -> None:
        """Marks the unit as sampled in this round, and sends its full sample if there is one."""
        self._round.sampled.add(update.unit)
        is_shared = not self._round.updated_ids.isdisjoint(update.unit.parameter_ids)
        self._round.updated_ids.update(update.unit.parameter_ids)
        if update.sample:
            self._link.send(replace(update.sample, step=self._round.step, is_shared=is_shared))

    def _full_sample(
        self, unit: int, optimizer: Optimizer, parameters: list[Tensor]
    ) -> messages.Sample | None:
        """Samples every parameter of a unit. Returns None on a large job's unsampled ranks."""
        if self._link.rank % math.ceil(self._link.world_size / _SAMPLED_RANKS_MAX):
            return None
        return self._link.guarded(sampling.full_sample, optimizer, parameters, unit)

    def _digests(self, spot: sampling.Spot | None) -> sampling.State:
        return sampling.State(*(sampling.digest(parts, self._link.rank) for parts in spot or ()))

    def _fingerprint(
        self, unit: Unit, optimizer: Optimizer, before: sampling.State, after: sampling.State
    ) -> messages.Step:
        rates = _rates_of(optimizer)
        step = self.passes.fingerprint()
        step.weights_before, step.optimizer_before = before
        step.weights, step.optimizer = after
        step.layout = unit.layout
        step.rates = sampling.hash_of(struct.pack(f"{len(rates)}f", *rates), self._link.rank)
        step.rate = rates[0] if math.isfinite(rates[0]) else None
        step.by = "" if optimizer is self._hand_written else type(optimizer).__name__
        return step

    def _report(self, fingerprint: messages.Step) -> None:
        self._link.guarded(self.continuation.end_step, fingerprint.loss)
        for hook in self.on_step:
            self._link.guarded(hook)
        self.count += 1
        now = time.monotonic()
        fingerprint.step = self.count
        fingerprint.seconds = now - (self._last_time or self.passes.seen.began or now)
        self._last_time = now
        self._last_step = fingerprint
        self._passes_sat_out = 0
        self._last_state = sampling.State(fingerprint.weights, fingerprint.optimizer)
        self._link.send(fingerprint)
        has_moved = fingerprint.weights != fingerprint.weights_before
        self.continuation.on_step(self.count, fingerprint.weights if has_moved else 0)
        self._link.send_setup()


def _rates_of(optimizer: Optimizer) -> list[float]:
    return [float(group.get("lr") or 0) for group in optimizer.param_groups]


def _by_id(optimizer: Optimizer) -> dict[int, Tensor]:
    """Returns an optimizer's parameters by their ids.

    The state is searched too, since DeepSpeed empties the parameter groups between its steps.
    """
    with_state = [each for each in optimizer.state if hasattr(each, "shape")]
    return {id(each): each for each in (*sampling.parameters_of(optimizer), *with_state)}


def _watch_cuda_graphs(
    link: Link, passes: Passes, before: Callable[..., None], after: Callable[..., None]
) -> None:
    """Calls our hooks around a graph's replay, which runs its captured updates without them."""
    from torch.optim.optimizer import register_optimizer_step_post_hook

    optimizers = weakref.WeakKeyDictionary[Any, Any]()  # each graph's first captured optimizer
    hooks = []

    @patches.STEPS.wrap("torch.cuda:CUDAGraph.capture_begin")
    def capture_begin(plain_begin: Original, graph: Any, *args: Any, **keywords: Any) -> None:
        link.gpu_queue.has_graphs = True
        plain_begin(graph, *args, **keywords)
        optimizers.pop(graph, None)
        hooks.append(
            register_optimizer_step_post_hook(lambda each, *_: optimizers.setdefault(graph, each))
        )

    @patches.STEPS.wrap("torch.cuda:CUDAGraph.capture_end")
    def capture_end(plain_end: Original, graph: Any) -> None:
        if hooks:
            hooks.pop().remove()
        plain_end(graph)

    @patches.STEPS.wrap("torch.cuda:CUDAGraph.replay")
    def replay(plain_replay: Original, graph: Any) -> None:
        if graph in optimizers:
            before(optimizers[graph])
        passes.seen.replayed_at = time.monotonic()
        plain_replay(graph)
        if graph in optimizers:
            after(optimizers[graph])
