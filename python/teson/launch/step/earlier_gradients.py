"""Handles a microbatch that uses `.grad`, as by calling `zero_grad()` or by clipping.

In a plain loop, `.grad` holds the gradients of earlier microbatches and steps. Here each microbatch
starts without gradients, since the microbatch may run on any worker. A step's only microbatch gets
the earlier gradient of each parameter whose `.grad` the microbatch uses, and the result replaces
that gradient. Several microbatches cannot see each other's gradients, so Tesón prints a warning
with the script's line.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from traceback import walk_stack
from types import FrameType

import torch

from teson.launch import Refusal
from teson.launch.runtime.call_site import is_adapted, location
from teson.launch.state.isolation import Changes
from teson.launch.tensor.gradient_use import GRAD, observing_gradients

from .rounds import Workers, is_power_of_two


class EarlierGradients:
    """The `.grad` of the trainable parameters as one step begins."""

    def __init__(self, parameters: list[torch.Tensor], workers: Workers, microbatches: int) -> None:
        self._parameters = parameters
        self._workers = workers
        self._gradients = list(map(GRAD.__get__, parameters))
        self._is_exact = microbatches == workers.shards == 1
        # Observing is slow, so a loop that clears its gradients between steps is only sampled.
        is_sampled = microbatches > 1 and is_power_of_two(workers.step)
        self._is_observed = is_sampled or any(each is not None for each in self._gradients)

    @contextmanager
    def microbatch(self, report: Changes) -> Iterator[None]:
        """Surrounds the script's function, and adds the function's uses of `.grad` to `report`."""

        def on_use(parameter: torch.Tensor, _: object, frame: FrameType) -> None:
            index = unused.pop(id(parameter), None)
            if index is None:
                return
            earlier = self._gradients[index]
            if not self._is_exact:
                self._name_use(frame, earlier is not None, report)
            elif earlier is not None:
                own = GRAD.__get__(parameter)
                GRAD.__set__(parameter, earlier.clone() if own is None else earlier + own)
                report.setdefault("replaced gradients", []).append(index)

        observed = self._parameters if self._is_observed else []
        unused = {id(each): index for index, each in enumerate(observed)}
        with observing_gradients(on_use, set(map(type, observed))) if observed else nullcontext():
            yield

    def _name_use(self, frame: FrameType, has_earlier: bool, report: Changes) -> None:
        """Adds the line to `report`. Raises Refusal if the line must clear an earlier gradient."""
        if "gradient use" in report and not has_earlier:
            return
        places = (location(each) for each, _ in walk_stack(frame) if not is_adapted(each))
        place = next((each for each in places if not each.startswith("<")), location(frame))
        report.setdefault("gradient use", place)
        if has_earlier and all(GRAD.__get__(each) is None for each in self._parameters):
            raise Refusal(
                f"{place} clears or reads .grad before a microbatch's backward pass. The workers "
                "compute microbatches side by side, so that line cannot reach the gradients of "
                "earlier steps; move it before job.accumulate()"
            )

    def drop_replaced(self, reports: list[Changes]) -> None:
        """Clears each `.grad` that the step's sum already accounts for."""
        for index in reports[0].get("replaced gradients", ()):
            self._parameters[index].grad = None

    def finish(self, reports: list[Changes]) -> None:
        """Warns of the lines that have used `.grad`, and frees the earlier gradients."""
        self._gradients = []
        self._workers.warn_once(
            [each["gradient use"] for each in reports if "gradient use" in each],
            "reads or clears .grad within a microbatch, where it holds only that microbatch's "
            "gradient. In a plain loop it also holds the earlier ones', so results may differ. "
            "Clear, scale and clip gradients between steps, or use `teson torchrun`",
        )
