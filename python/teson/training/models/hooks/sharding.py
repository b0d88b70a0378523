"""Shards an eager module's passes by module hooks (docs/guides/own_model.md)."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from typing import Any, TypeVar

import torch
from torch import nn

from teson.common.settings import Settings
from teson.moe import experts

from .buckets import REMEDY, Buckets, is_dynamo_loaded
from .casts import recasting
from .expert_parallel import HooksDispatcher
from .gradients import Gradients
from .schedule import OnDemand, Schedule, Scheduled
from .units import units_of
from .weights import Weights

Result = TypeVar("Result")


class Sharding:
    """The function that it is given runs one pass, and calls `begin_backward` in its middle."""

    def __init__(
        self,
        module: nn.Module,
        weights: Weights,
        gradients: Gradients,
        buckets: Buckets,
        settings: Settings,
    ) -> None:
        self._module, self._weights = module, weights
        self._gradients, self._buckets = gradients, buckets
        self._keeps = settings["cluster.share"] != "weights"
        self._recasts = settings["train.compute"] == "bf16" and not self._keeps
        self._schedule: Schedule | None = None
        self._pass: OnDemand | Scheduled | None = None
        self._dispatcher: HooksDispatcher | None = None
        indices = {id(each.tensor): i for i, each in enumerate(weights.entries) if not each.stays}
        self._units = {
            unit: {indices[id(tensor)] for tensor in parameters if id(tensor) in indices}
            for unit, parameters in units_of(module, settings["cluster.buckets"]).items()
        }
        enter: Any = lambda unit, _: self._pass and self._pass.enter(unit)  # noqa: E731
        leave: Any = lambda *_: self._pass and self._pass.leave()  # noqa: E731
        if is_dynamo_loaded():
            enter, leave = torch.compiler.disable(enter), torch.compiler.disable(leave)  # type: ignore[no-untyped-call]
        for unit, needed in self._units.items():
            if needed and unit is not module:
                unit.register_forward_pre_hook(enter, prepend=True)
                unit.register_forward_hook(leave, always_call=True)

    def evaluate(self, call: Any, run: Callable[[], Result]) -> Result:
        self._buckets.begin(call)
        with self._on_demand(keeps=False):
            return run()

    def train(self, call: Any, run: Callable[[], Result]) -> Result:
        """All ranks must have the same batch in their first call."""
        self._buckets.begin(call)
        if self._schedule is None:
            if self._buckets.staying:
                self._dispatcher = experts.current.dispatcher = HooksDispatcher(
                    call, self._weights, self._gradients, self._buckets, self._on_exchange
                )
                self._dispatcher.begin(call, is_warm_up=True)
            with self._on_demand(self._keeps) as warm_up, self._saving():
                self._gradients.begin(None)
                run()
            self._schedule = Schedule(warm_up.stages, self._buckets, self._keeps)
        self._gradients.begin(call.gradient)
        if self._dispatcher:
            self._dispatcher.begin(call, is_warm_up=False)
        with self._running(Scheduled(self._schedule, self._buckets, self._dispatcher)):
            with self._buckets.checking(), self._saving():
                result = run()
        if late := self._gradients.take_arrivals():
            name = self._weights.entries[min(late)].name
            raise RuntimeError(f"{name} got a gradient after its reduce-scatter: {REMEDY}")
        return result

    def begin_backward(self, loss: torch.Tensor) -> None:
        assert self._pass is not None
        self._pass.begin_backward(loss)

    def _on_exchange(self, entries: list[int]) -> None:
        assert self._pass is not None
        self._pass.exchange(entries)

    @contextmanager
    def _on_demand(self, keeps: bool) -> Iterator[OnDemand]:
        current = OnDemand(self._buckets, self._units, self._gradients, keeps)
        with self._running(current), self._buckets.watching(current.read):
            yield current

    @contextmanager
    def _running(self, current: OnDemand | Scheduled) -> Iterator[None]:
        self._pass = current
        try:
            # The root may be called by its `forward`, or from compiled code.
            if self._module in self._units:
                current.enter(self._module)
            yield
            current.end()
        finally:
            self._pass = None

    def _saving(self) -> Any:
        parameters = (entry.tensor for entry in self._weights.trained)
        return recasting(parameters) if self._recasts else nullcontext()
