"""The public API of hand-written loops: what `teson.join()` returns."""

from __future__ import annotations

import traceback
from collections.abc import Callable, Iterable, Iterator
from typing import Any, TypeVar

import torch

from teson.actor import Actor

from . import Refusal
from .data.prepared_loaders import Batched, by_index
from .runtime.call_site import caller, location
from .step.loop_scope import LoopScope
from .step.loop_source import LoopSource, read_loop
from .step.rounds import RoundKind
from .step.runner import StepRunner

T = TypeVar("T")
R = TypeVar("R")
Module = TypeVar("Module", bound="torch.nn.Module | torch.Tensor")


class Job:
    """Every worker runs the whole script. Only the items of `accumulate`, `map` and `once` are
    divided: each runs on one worker under a seed of its own, and again if that worker dies. All
    workers get all values, which must be data: numbers, strings, tensors and containers of them.
    """

    def __init__(self, runner: StepRunner) -> None:
        self._runner = runner
        self._loops: dict[object, LoopSource] = {}

    @property
    def device(self) -> torch.device:
        """The device on which this worker's model belongs."""
        return self._runner.workers.device

    def shard(self, module: Module) -> Module:
        """Shards parameters in place over the workers of this replica, under `--shards`.

        Large parameters have been sharded since they were built. This adds the small ones and
        balances them, and so belongs before the optimizer and any copy of the module.

        Args:
            module: A module or a trainable tensor. `keep` shards any that has been left out.
        Returns:
            The same object.
        Raises:
            Refusal: A trainable parameter is not an ordinary dense tensor.
        """
        self._runner.share_guarded_block()
        self._runner.shard(module)
        return module

    def keep(self, **objects: Any) -> None:
        """Registers state to compare between workers, save in checkpoints and give to replacements.

        Args:
            **objects: What changes from step to step, by name: modules, optimizers, schedulers,
                tensors, generators, dicts, lists, and anything with `state_dict` and
                `load_state_dict`.
        Raises:
            Refusal: An object cannot be restored in place, as a number cannot.
        """
        self._runner.share_guarded_block()
        self._runner.keep(objects)

    def steps(self, iterable: Iterable[T]) -> Iterator[T]:
        """Marks a loop between whose iterations the job can be saved, stopped and joined.

        Args:
            iterable: What to iterate over. Such loops may nest and follow each other.
        Returns:
            Its values. After a restart they begin at the saved iteration.
        Raises:
            Refusal: A restart would lose state, or the data is not that of the checkpoint.
        """
        self._runner.share_guarded_block()
        if self._runner.is_local or self._runner.workers.call:
            return iter(iterable)
        frame = caller()
        key = (frame.f_code, frame.f_lineno)
        place = location(frame)
        if key not in self._loops:
            self._loops[key] = read_loop(frame, place)
        # Under plain `python` nothing restarts, so the script's variables are left alone.
        scope = LoopScope(
            place, frame if self._runner.workers.may_restart else None, self._loops[key]
        )
        return self._runner.script.loop(iterable, scope)

    def batched(self, iterable: Iterable[T], size: int) -> Iterable[list[T]]:
        """Groups a loader's batches into the microbatches of each step, for use in `steps`.

        Args:
            iterable: A loader, which may be one that Accelerate has prepared.
            size: The number of gradient accumulation steps.
        Returns:
            Lists of `size` batches. The last list of an epoch may be shorter.
        Raises:
            ValueError: `size` is less than 1.
        """
        return Batched(iterable, size, self._runner.dealer, location(caller()))

    def accumulate(
        self, function: Callable[[T], R], items: Iterable[T], *, overlap: bool = True
    ) -> list[R]:
        """Computes one step's gradient on all workers, and adds it to `.grad`.

        Args:
            function: Takes an item and calls `backward()`. If it returns a number, or a dict with a
                "loss", the sum over the items is recorded as the step's loss. If it uses `.grad`
                or depends on an earlier item, every worker computes all items, in order.
            items: The microbatches, which must be the same on all workers.
            overlap: Whether the all-reduce may overlap the backward pass. Pass False if only some
                items call `backward()` twice or change `.grad`.
        Returns:
            The values of `function`, in the order of the items.
        Raises:
            Refusal: The call is outside `steps`, there are too few items for the replicas, an item
                changes a parameter, or a value is not data.
        """
        runner = self._runner
        compute, items = by_index(function, items, items, is_training=True)
        if runner.is_local or not items:
            return list(map(compute, range(len(items))))
        position = runner.script.position
        is_in_loop = len(position.frames) > 1
        if not (is_in_loop or runner.workers.may_restart) and (actor := _running_actor()):
            runner.keep_attributes(actor)
        elif not is_in_loop:
            raise Refusal(
                f"job.accumulate() at {location(caller())} is outside any `for ... in "
                "job.steps(...)`, so the job could be neither saved nor joined"
            )
        if runner.workers.lanes > 1:
            raise Refusal(
                "--torchrun-ranks is for a Trainer; give job.accumulate() more items instead"
            )
        if runner.workers.step == 0:
            runner.check_microbatches(
                len(items),
                f"{location(caller())} has {len(items)}; give it more items, or lower --replicas",
            )
        with runner.calling(function):
            return runner.step(compute, items, overlap, position.iterations_left())

    def map(self, function: Callable[[T], R], items: Iterable[T]) -> list[R]:
        """Divides work without gradients among the workers, as for evaluation.

        Args:
            function: Takes an item, and returns data.
            items: The inputs, which must be the same on all workers.
        Returns:
            The values of `function`, in the order of the items.
        Raises:
            Refusal: An item changes a parameter, or a value is not data.
        """
        batches = items
        if isinstance(items, torch.utils.data.DataLoader):
            batches = self._runner.dealer.read(items, location(caller()), step_size=None)
        compute, batches = by_index(function, items, batches, is_training=False)
        with self._runner.calling(function):
            return self._runner.run_round(RoundKind.map, compute, batches)

    def once(self, function: Callable[[], R]) -> R:
        """Runs code on the leader: for files, trackers, clocks and all that differs by process.

        Args:
            function: Returns data. It runs again if the leader dies in it, or the job rolls back.
        Returns:
            Its value, on all workers.
        Raises:
            Refusal: The value is not data, or `function` changes a sharded parameter.
        """
        return self._runner.once(function)


def _running_actor() -> Actor | None:
    """Finds the actor whose method runs, as when a replicated actor's class is tested alone."""
    frames = (frame for frame, _ in traceback.walk_stack(caller()) if frame.f_code.co_argcount)
    firsts = (each.f_locals.get(each.f_code.co_varnames[0]) for each in frames)
    return next((each for each in firsts if isinstance(each, Actor)), None)
