"""What `teson.join()` returns."""

from __future__ import annotations

import linecache
import math
import os
import sys
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from functools import partial
from types import FrameType
from typing import Any, Callable, TypeVar

import torch

from teson.models import routing

from . import Refusal, findings, randomness
from .gradients import Gradients
from .isolation import Isolation
from .kept import Kept
from .kept_experts import KeptExperts, layers_for
from .loop_source import check_loop
from .position import took_another_path
from .progress import Progress
from .rounds import Figures, Item, Kind, Round, Workers
from .sharded_gradients import ShardedGradients
from .sharded_tensor import owner_of
from .sharding import Sharding
from .unkept import UnkeptState, parts_of, variables_of
from .values import Packed, digest, from_bytes

T = TypeVar("T")
R = TypeVar("R")
Module = TypeVar("Module", bound="torch.nn.Module | torch.Tensor")


class Job:
    """Every worker runs the whole script. Only the items of `accumulate`, `map` and `once` are
    divided: each runs on one worker under a seed of its own, and again if that worker dies. All
    workers get all values, which must be data: numbers, strings, tensors and containers of them.
    """

    def __init__(self, workers: Workers, sharding: Sharding | None = None) -> None:
        self._workers, self._sharding = workers, sharding
        self._kept = Kept(self.shard)
        self._progress = Progress(workers, self._kept)
        self._unkept = UnkeptState(self._kept)
        self._is_local = False  # in an item, where nested calls just run their function
        self._is_everywhere = False  # all workers run that function, as they do a callback
        self._may_overlap: bool | None = False if os.environ.get("TESON_NO_OVERLAP") else None
        self._is_checked = False
        self._loops: set[object] = set()  # whose source has been looked at

    @property
    def device(self) -> torch.device:
        """Where this worker's model belongs."""
        return self._workers.device

    def shard(self, module: Module) -> Module:
        """Shards its parameters over the workers of this replica, in place, if there are several
        (`--shards`). Large parameters have been sharded since they were built; this adds the small
        ones and balances them, and so belongs before the optimizer and any copy. `keep` does the
        same for a module that has been left out."""
        degree, shards = self._workers.expert_parallel, self._workers.shards
        layers = layers_for(module, degree, shards) if degree else []
        if self._sharding and not self._sharding.group.read_in_item:
            named = (
                [("a tensor", module)]
                if isinstance(module, torch.Tensor)
                else module.named_parameters()
            )
            self._sharding.place(dict(named), layers)
        return module

    def keep(self, **objects: Any) -> None:
        """Names the state that changes from step to step: modules, optimizers, schedulers, tensors,
        generators, dicts, lists, and anything with `state_dict` and `load_state_dict`. It is
        compared between workers, saved in checkpoints, and given to replacements."""
        for name, kept in objects.items():
            self._kept.add(name, kept, is_initial=self._workers.step == 0)
        self._is_checked = False

    def steps(self, iterable: Iterable[T]) -> Iterator[T]:
        """Iterates, and marks where the job can be saved, stopped and entered. A worker that enters
        skips the earlier iterations. Loops may nest and follow each other."""
        if self._is_local:
            return iter(iterable)
        frame = _caller()
        if (frame.f_code, frame.f_lineno) not in self._loops:
            self._loops.add((frame.f_code, frame.f_lineno))
            check_loop(frame, _place(frame))

        def look() -> None:
            self._unkept.look(lambda: variables_of(frame), self._workers.step)

        return self._progress.loop(iterable, _place(frame), look)

    def accumulate(
        self, function: Callable[[T], R], items: Iterable[T], *, overlap: bool = True
    ) -> list[R]:
        """Takes one step: calls `function`, which calls `backward()`, on each item, and adds the
        sum of the gradients to `.grad`. Returns the values in order. Their sum is recorded as the
        step's loss if they are numbers, or dicts with a "loss".

        Pass `overlap=False` if only some items call `backward()` twice or change `.grad`."""
        items = list(items)
        if self._is_local or not items:
            return [function(item) for item in items]
        position = self._progress.position
        if len(position.frames) == 1:
            raise Refusal(
                f"job.accumulate() at {_place(_caller())} is outside any `for ... in "
                "job.steps(...)`, so the job could be neither saved nor joined"
            )
        if self._workers.lanes > 1:
            raise Refusal("--lanes is for a Trainer; give job.accumulate() more items instead")
        if self._workers.step == 0:
            self._check_microbatches(
                len(items),
                f"{_place(_caller())} has {len(items)}; give it more items, or lower --replicas",
            )
        return self._step(lambda n: function(items[n]), items, overlap, position.iterations_left())

    def map(self, function: Callable[[T], R], items: Iterable[T]) -> list[R]:
        """Calls `function` on each item, as for evaluation, and returns the values in order."""
        items = list(items)
        return self._divide(Kind.map, lambda number: function(items[number]), items)

    def once(self, function: Callable[[], R]) -> R:
        """Calls `function` on the leader: for files, trackers, clocks, and whatever else differs
        between processes. It is repeated if the leader dies in it, or the job rolls back."""
        return self._divide(Kind.once, lambda _: function(), [None])[0]

    def _check_microbatches(self, count: int, found: str) -> None:
        """Each replica needs work. A shard without any still saves memory."""
        replicas, shards = self._workers.replicas, self._workers.shards
        problem = f"{replicas * shards} workers need as many microbatches in a step, but {found}"
        if count <= (replicas - 1) * shards:
            raise Refusal(problem)
        if count < replicas * shards:
            print(f"warning: {problem}. Some only hold their shard", file=sys.stderr)

    @contextmanager
    def _locally(self, *key: object, everywhere: bool = False) -> Iterator[None]:
        before = self._is_local, self._is_everywhere
        self._is_local, self._is_everywhere = True, before[1] if before[0] else everywhere
        sharding = self._sharding if everywhere and not before[0] else None
        try:
            with randomness.seeded(torch.initial_seed(), self._workers.step, *key):
                with sharding.differing() if sharding else nullcontext():
                    yield
        finally:
            self._is_local, self._is_everywhere = before

    def _in_waves(
        self, kind: Kind, compute: Callable[[Item], bytes], gradients: Any = None
    ) -> Callable[[Item], bytes]:
        return (
            partial(self._sharding.compute, kind, compute, gradients) if self._sharding else compute
        )

    def _divide(self, kind: Kind, function: Callable[[int], R], items: list[Any]) -> list[R]:
        """Here and in `_step`, `function` takes the number of an item."""
        if self._is_local or not items:
            return [function(number) for number in range(len(items))]
        call = f"job.{kind.name}() at {_place(_caller())}"
        isolation = Isolation(self._kept, call, may_write=kind == Kind.once)
        frame = self._progress.position.frames[-1]
        key = kind.name, frame.index, sum(each == kind for each, _ in frame.rounds)

        def compute(item: Item) -> bytes:
            with self._locally(key, item.number), isolation.item() as changes:
                value = function(item.number)
            return Packed((value, changes), f"the value of {call}").to_bytes()

        values = self._progress.run(
            Round(kind, _claims(call), items, self._in_waves(kind, compute))
        )
        results = [from_bytes(value, self.device) for value in values]
        isolation.merge([changes for _, changes in results])
        return [value for value, _ in results]

    def _step(
        self, function: Callable[[int], R], items: list[Any], overlap: bool, steps_left: int | None
    ) -> list[R]:
        call = f"job.accumulate() at {_place(_caller())}"
        isolation = Isolation(self._kept, call, may_write=False)
        explains = self._workers.replayed_step == self._workers.step + 1
        overlap = overlap and not explains
        gradients = self._gradients(call, len(items), self._may_overlap if overlap else False)
        experts = KeptExperts(list(self._kept.of_type(torch.nn.Module).values()), self._workers)
        results: list[Any] = []

        def compute(item: Item) -> bytes:
            routed = routing.Routing(experts.layers)
            with self._locally(item.number), isolation.item() as changes:
                with gradients.collecting(item) as unused, routed.counting():
                    value = function(item.number)
                    if explains:
                        trainable = self._progress.trainable()
                        findings.of_item(item.number, len(items), _loss([value]), trainable)
            totals = routed.totals() if experts.layers else None
            return Packed((value, changes, unused, totals), f"the value of {call}").to_bytes()

        def take_gradient(total: torch.Tensor, values: list[bytes]) -> Figures:
            results[:] = [from_bytes(value, self.device) for value in values]
            gradients.take(total, set.intersection(*(set(result[2]) for result in results)))
            isolation.merge([result[1] for result in results])
            if explains:
                findings.of_parameters(gradients.norms(total))
            losses, squares = [result[0] for result in results], gradients.squares(total)
            figures = self._figures(items, losses, squares)
            return Figures(*figures[:5], *experts.take([result[3] for result in results]))

        claims = _claims(call) | {"the trainable parameters": digest(gradients.layout())}
        in_waves = self._in_waves(Kind.accumulate, compute, gradients)
        round_ = Round(Kind.accumulate, claims, items, in_waves, take_gradient)
        round_.elements, round_.steps_left = gradients.elements, steps_left
        values = self._progress.run(round_)
        experts.balance()  # only now, since an audit repeats items after their sum
        if overlap:
            self._may_overlap = gradients.may_overlap
        # A worker on its way to a saved place gets only the values.
        return [result[0] for result in results or (from_bytes(v, self.device) for v in values)]

    def _gradients(self, call: str, items: int, may_overlap: bool | None) -> Gradients:
        trainable, workers = self._trainable(call), self._workers
        if self._sharding is None:
            return Gradients(trainable, may_overlap)
        if items > workers.lanes_max:
            raise Refusal(
                f"with --shards each item needs a lane, but {call} has {items}; start a run with "
                f"a higher batch.lanes than {workers.lanes_max}"
            )
        # A module may have got new parameters since it was kept.
        trainable = {each: name for each, name in trainable.items() if each.numel()}
        if any(owner_of(each) is None for each in trainable):
            self._sharding.place({name: each for each, name in trainable.items()})
        self._sharding.check_sources(self._kept.tensors())
        group, dispatcher = self._sharding.group, self._sharding.dispatcher
        return ShardedGradients(trainable, may_overlap is not False, group, dispatcher)

    def _trainable(self, call: str) -> dict[torch.Tensor, str]:
        trainable = self._progress.trainable()
        if not any(parameter.numel() for parameter in trainable):
            raise Refusal(f"{call} has no parameter to train; call job.keep(model=model) first")
        if not self._is_checked:
            self._is_checked, tensors = True, self._kept.tensors()
            self._kept.check_data()
            for name, optimizer in self._kept.of_type(torch.optim.Optimizer).items():
                if any(p not in tensors for g in optimizer.param_groups for p in g["params"]):
                    raise Refusal(
                        f"{name} has a parameter that is in no kept module; pass its module, or "
                        "the tensor, to job.keep()"
                    )
        return trainable

    def _check_optimizer(self, optimizer: torch.optim.Optimizer) -> None:
        """It is about to step."""
        if self._is_local:
            return
        if self._workers.step == 0:
            raise Refusal(
                "the script steps an optimizer outside the loop of transformers.Trainer, and has "
                "not called job.accumulate(), so each worker would do all the work alone"
            )
        if len(self._progress.position.frames) > 1 and id(optimizer) not in parts_of(self._kept):
            raise Refusal(
                f"the script steps a {type(optimizer).__name__} whose state a restart would lose; "
                "pass it to job.keep() before the loop"
            )

    def _end(self) -> None:
        if self._progress.position.target:
            raise took_another_path("it has ended before the saved step")
        self._workers.end()

    def _figures(self, items: list[Any], values: list[Any], squares: list[float]) -> Figures:
        optimizers = list(self._kept.of_type(torch.optim.Optimizer).values())
        rate = optimizers[0].param_groups[0].get("lr") if optimizers else None
        rate, norm = math.nan if rate is None else float(rate), math.sqrt(math.fsum(squares))
        return Figures(_loss(values), rate, norm, _tokens(items), digest(repr(squares)))


def _loss(values: list[Any]) -> float:
    losses = [value.get("loss", "") if isinstance(value, dict) else value for value in values]
    try:
        return sum(float(each) for each in losses)
    except (TypeError, ValueError, RuntimeError):
        return math.nan


def _tokens(items: list[Any]) -> int:
    batches = (item for item in items if isinstance(item, Mapping))
    ids = (batch.get(key) for batch in batches for key in ("input_ids", "completion_ids"))
    return sum(each.numel() for each in ids if isinstance(each, torch.Tensor))


def _caller() -> FrameType:
    frame = sys._getframe()
    while frame.f_back and frame.f_globals.get("__package__") == __package__:
        frame = frame.f_back
    return frame


def _claims(call: str) -> dict[str, Any]:
    frame = _caller()
    line = linecache.getline(frame.f_code.co_filename, frame.f_lineno)
    return {"call": call, "the code": line.partition("#")[0].strip()}


def _place(frame: FrameType) -> str:
    return f"{os.path.basename(frame.f_code.co_filename)}:{frame.f_lineno}"
