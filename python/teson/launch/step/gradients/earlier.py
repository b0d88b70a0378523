"""Handles a microbatch that uses `.grad`, as by calling `zero_grad()` or by clipping.

In a plain loop, `.grad` holds the gradients of earlier microbatches and steps. Here each microbatch
starts without gradients, and its own are added to a lane. If this worker has computed all earlier
microbatches, a parameter's earlier gradients move back into `.grad` at the microbatch's first use
of it. Otherwise the use is only reported, and the step is computed again in order (in_order.py).
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from traceback import walk_stack
from types import FrameType

import torch

from teson.launch import Unsupported
from teson.launch.runtime.call_site import is_adapted, location
from teson.launch.state.isolation import Changes
from teson.launch.tensor.gradient_use import GRAD, observing_gradients

from ..rounds import Item, Workers
from .flat import FlatGradients

USE = "gradient use"  # In an item's report: the script's first line that has used `.grad`.
_REPLACED = "replaced gradients"  # the parameters whose earlier gradients the item has taken over


class EarlierGradients:
    """The `.grad` of the trainable parameters as one step begins."""

    def __init__(
        self,
        parameters: list[torch.Tensor],
        layout: FlatGradients,
        workers: Workers,
        microbatches: int,
    ) -> None:
        self._parameters = parameters
        self._layout = layout
        self._is_sharded = workers.shards > 1
        self._is_only = microbatches == 1 and workers.split_degree == 1
        self._gradients = list(map(GRAD.__get__, parameters))
        self.exist = any(each is not None for each in self._gradients)
        # The next two fields describe a pass over the items in order, by index of the parameter.
        self._taken: set[int] = set()  # An item has taken over the gradient of earlier steps.
        self._absent: set[int] = set()  # The earlier items have left no gradient.

    @contextmanager
    def microbatch(self, item: Item, report: Changes) -> Iterator[None]:
        """Surrounds the script's function, and adds the function's uses of `.grad` to `report`."""

        def on_use(parameter: torch.Tensor, _: object, frame: FrameType) -> None:
            index = unused.pop(id(parameter), None)
            if index is None:
                return
            if self._is_sharded:
                raise Unsupported(
                    f"{_script_line(frame)} uses .grad within a microbatch, but under --shards "
                    "no worker has the gradients of earlier microbatches. Read, clear, scale and "
                    "clip gradients between steps"
                )
            if not self._is_only and USE not in report:
                report[USE] = _script_line(frame)
            has_all = self._is_only or item.earlier is not None
            if has_all and self._give_back(index, item.earlier or []):
                report.setdefault(_REPLACED, []).append(index)

        if item.number == 0:
            self._taken = set()
        observed = self._parameters if self.exist or not self._is_only else []
        unused = {id(each): index for index, each in enumerate(observed)}
        with observing_gradients(on_use, set(map(type, observed))) if observed else nullcontext():
            yield

    def _give_back(self, index: int, sums: list[torch.Tensor]) -> bool:
        """Adds a parameter's earlier gradients to its `.grad`. Returns whether there were any."""
        parameter = self._parameters[index]
        earlier = None if index in self._taken else self._gradients[index]
        self._taken.add(index)
        if sums and index not in self._absent:
            of_items = self._layout.withdraw(sums, index)
            earlier = of_items if earlier is None else of_items.add_(earlier)
        if earlier is None:
            return False
        own = GRAD.__get__(parameter)
        GRAD.__set__(parameter, earlier.clone() if own is None else earlier + own)
        return True

    def end_microbatch(self, item: Item, report: Changes, unused: list[int]) -> None:
        """Takes the indices of the parameters for which an item has left no gradient."""
        self._absent = _still_absent(self._absent if item.number else set(unused), report, unused)

    def settle(self, reports: list[Changes], unused: list[list[int]]) -> set[int]:
        """Clears each `.grad` that the step's sum includes. Returns the indices that it lacks."""
        absent = set(unused[0])
        for report, of_item in zip(reports, unused):
            absent = _still_absent(absent, report, of_item)
            for index in report.get(_REPLACED, ()):
                self._parameters[index].grad = None
        return absent

    def free(self) -> None:
        self._gradients = []


def _still_absent(before: set[int], report: Changes, unused: list[int]) -> set[int]:
    """An item that has taken over a gradient may also have cleared it."""
    return before.union(report.get(_REPLACED, ())).intersection(unused)


def _script_line(frame: FrameType) -> str:
    places = (location(each) for each, _ in walk_stack(frame) if not is_adapted(each))
    return next((each for each in places if not each.startswith("<")), location(frame))
