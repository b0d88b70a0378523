"""When an eager pass gathers, releases and reduce-scatters each bucket.

A pass is a sequence of stages. Each call of a unit begins a forward stage, and the backward stages
mirror them: autograd runs its nodes in the reverse order of their creation. A warm-up pass, on the
same batch at every rank, gathers on demand and records what each stage needs. Later passes replay
the resulting collectives in full and in order, and their own progress only decides when. So ranks
agree whatever their data is.
"""

from __future__ import annotations

import bisect
import ctypes
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import torch
from torch import nn

from teson.common.problems import InputError

from .buckets import Buckets
from .expert_parallel import HooksDispatcher
from .gradients import Gradients
from .overlap import nodes_of


@dataclass
class Stage:
    """The entries that are needed from one call of a unit to the next, and in its backward pass."""

    unit: nn.Module | None
    forward: set[int]
    backward: set[int] = field(default_factory=set)
    # For each all-to-all of the forward and of the backward pass, the entries of its experts.
    exchanges: tuple[list[list[int]], list[list[int]]] = field(default_factory=lambda: ([], []))


class Marks:
    """Knows in which forward stage each autograd node was created."""

    def __init__(self) -> None:
        self._first_nodes, self._stages = [0], [0]

    def add(self, stage: int) -> None:
        self._first_nodes.append(torch.autograd._get_sequence_nr())  # type: ignore[attr-defined]
        self._stages.append(stage)

    def watch(self, loss: torch.Tensor, reach: Callable[[int], None]) -> None:
        """Has the backward pass call `reach(stage)` before the first node of each stage."""
        end = torch.autograd._get_sequence_nr()  # type: ignore[attr-defined]
        newest: dict[int, tuple[int, Any]] = {}
        for node in nodes_of(loss):
            number = node._sequence_nr()
            if number < end:  # not an AccumulateGrad, which runs as soon as it is ready
                stage = self._stages[bisect.bisect_right(self._first_nodes, number) - 1]
                if stage not in newest or newest[stage][0] < number:
                    newest[stage] = number, node
        for stage, (_, node) in newest.items():
            node.register_prehook(partial(lambda stage, _: reach(stage), stage))


class OnDemand:
    """A pass that gathers each bucket when it is read: the warm-up, and evaluation."""

    def __init__(
        self, buckets: Buckets, units: dict[nn.Module, set[int]], gradients: Gradients, keeps: bool
    ) -> None:
        self.stages = [Stage(None, set())]
        self._buckets, self._units, self._gradients, self._keeps = buckets, units, gradients, keeps
        self._needed, self._exchanges = self.stages[0].forward, self.stages[0].exchanges[0]
        self._running: list[nn.Module] = []
        self._marks = Marks()
        self._is_backward = False

    def read(self, index: int) -> None:
        self._needed.add(index)
        for bucket in self._buckets.of([index]) - self._buckets.present:
            self._buckets.gather((ctypes.c_size_t * 1)(bucket))

    def exchange(self, entries: list[int]) -> None:
        self._exchanges.append(entries)

    def enter(self, unit: nn.Module) -> None:
        if self._is_backward:  # activation checkpointing
            self._read_all(self._units[unit])
            return
        self._running.append(unit)
        self._marks.add(len(self.stages))
        self.stages.append(Stage(unit, set().union(*map(self._units.__getitem__, self._running))))
        self._exchanges = self.stages[-1].exchanges[0]
        self._begin(self.stages[-1].forward)

    def leave(self) -> None:
        if not self._is_backward:
            self._running.pop()

    def begin_backward(self, loss: torch.Tensor) -> None:
        self._is_backward = True
        self._marks.watch(loss, lambda stage: self._begin_backward_stage(self.stages[stage]))

    def end(self) -> None:
        self._take_arrivals()
        for bucket in sorted(self._buckets.present):
            self._buckets.release(bucket)

    def _take_arrivals(self) -> None:
        arrived = self._gradients.take_arrivals()
        if not arrived.isdisjoint(self._buckets.staying.values()):
            raise InputError(
                "cluster.expert_parallel: the loss also depends on the experts' weights outside "
                "their module, as with a penalty or a parametrization; set that key to 1"
            )
        self._needed |= arrived

    def _begin_backward_stage(self, stage: Stage) -> None:
        self._take_arrivals()
        stage.backward |= stage.forward
        self._exchanges = stage.exchanges[1]
        self._begin(stage.backward)

    def _begin(self, needed: set[int]) -> None:
        self._needed = needed
        if not self._keeps:
            for bucket in sorted(self._buckets.present - self._buckets.of(needed)):
                self._buckets.release(bucket)
        self._read_all(needed)

    def _read_all(self, indices: Iterable[int]) -> None:
        for index in sorted(indices):
            self.read(index)


@dataclass(frozen=True)
class _Transition:
    """What happens before a stage."""

    releases: list[int]
    scatters: list[int]
    gathers: range  # in Schedule.upcoming
    exchanges: int  # the all-to-alls within that stage


class Schedule:
    """The collectives of a pass. Position i is forward stage i, and `last - i` its mirror."""

    def __init__(self, stages: list[Stage], buckets: Buckets, keeps: bool) -> None:
        self.calls: dict[nn.Module | None, list[int]] = {}
        for position, stage in enumerate(stages):
            self.calls.setdefault(stage.unit, []).append(position)
        entries = [stage.forward for stage in stages]
        entries += [stage.forward | stage.backward for stage in reversed(stages)]
        # What the warm-up has not reached, such as an expert without tokens, may be read any time.
        always = buckets.of(set(buckets.bucket_of).difference(*entries)) - buckets.staying.keys()
        needs = [buckets.of(each) | always for each in entries]
        self.last = len(needs) - 1

        last_use = {bucket: position for position, each in enumerate(needs) for bucket in each}
        exchanges = [stage.exchanges[0] for stage in stages]
        exchanges += [stage.exchanges[1] for stage in reversed(stages)]
        last_use |= dict.fromkeys(buckets.staying, self.last)
        for position, calls in enumerate(exchanges):
            last_use |= {bucket: position for call in calls for bucket in buckets.of(call)}
        scatters: dict[int, list[int]] = {}
        for bucket, position in sorted(last_use.items(), reverse=True):
            kinds = buckets.kinds(bucket)
            if "frozen" not in kinds:
                after = self.last if "averaged" in kinds else position
                scatters.setdefault(after + 1, []).append(bucket)

        self.transitions: list[_Transition] = []
        upcoming: list[int] = []
        present: set[int] = set()
        for position, (each, calls) in enumerate([*zip(needs, exchanges), (set(), [])]):
            wanted = each | present if keeps and position <= self.last else each
            first = len(upcoming)
            upcoming += sorted(wanted - present)
            releases, gathers = sorted(present - wanted), range(first, len(upcoming))
            self.transitions.append(
                _Transition(releases, scatters.get(position, []), gathers, len(calls))
            )
            present = wanted
        self.upcoming = (ctypes.c_size_t * len(upcoming))(*upcoming)


class Scheduled:
    """A pass that follows a schedule."""

    def __init__(
        self, schedule: Schedule, buckets: Buckets, dispatcher: HooksDispatcher | None
    ) -> None:
        self._schedule, self._buckets, self._dispatcher = schedule, buckets, dispatcher
        self._exchanges_left = 0
        self._summed: set[int] = set()  # entries of experts
        self._position = -1
        self._marks = Marks()
        self._is_backward = False
        self._advance(0)

    def enter(self, unit: nn.Module) -> None:
        """A call that the schedule does not expect changes nothing. Its reads may still fail."""
        calls = self._schedule.calls.get(unit, [])
        following = bisect.bisect_right(calls, self._position)
        if not self._is_backward and following < len(calls):
            self._marks.add(calls[following])
            self._advance(calls[following])

    def leave(self) -> None:
        pass

    def exchange(self, entries: list[int]) -> None:
        if not self._exchanges_left or not self._summed.isdisjoint(entries):
            raise InputError(
                "cluster.expert_parallel follows the first microbatch, and this one calls a layer "
                "of experts where that did not. Set that key to 1, or use `teson launch`"
            )
        self._exchanges_left -= 1

    def begin_backward(self, loss: torch.Tensor) -> None:
        self._is_backward = True
        self._marks.watch(loss, lambda stage: self._advance(self._schedule.last - stage))

    def end(self) -> None:
        self._advance(self._schedule.last + 1)

    def _advance(self, position: int) -> None:
        while self._position < position:
            self._position += 1
            transition = self._schedule.transitions[self._position]
            if self._dispatcher:
                for _ in range(self._exchanges_left):
                    self._dispatcher.serve_others()
                self._exchanges_left = transition.exchanges
            for bucket in transition.releases:
                self._buckets.release(bucket)
            for bucket in transition.scatters:
                if self._dispatcher and bucket in self._buckets.staying:
                    self._summed.add(self._buckets.staying[bucket])
                    self._dispatcher.reduce_scatter(self._buckets.staying[bucket])
                else:
                    self._buckets.scatter(bucket)
            for first in transition.gathers:
                self._buckets.gather(self._schedule.upcoming, first)
