"""Reports final gradients during an eager backward pass, so that their all-reduce overlaps it."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from typing import Any

import torch
from torch.autograd.function import BackwardCFunction

from .gradients import Gradients
from .weights import Entry


def reporting_backward(
    loss: torch.Tensor, trained: list[Entry], gradients: Gradients, report: Callable[[int], None]
) -> None:
    """Runs `loss.backward()`, and reports the index of each parameter whose gradient is final."""
    indices = {id(entry.tensor): index for index, entry in enumerate(trained)}
    unused = set(indices.values())
    finals = _Finals(gradients, report)
    with ExitStack() as hooks:
        for node in nodes_of(loss):
            if isinstance(node, BackwardCFunction) or "CppNode" in node.name():
                finals.customs_left += 1
                hooks.enter_context(node.register_prehook(finals.enter_custom))
                hooks.enter_context(node.register_hook(finals.leave_custom))
            elif (index := indices.get(id(getattr(node, "variable", None)))) is not None:
                unused.remove(index)
                hooks.enter_context(node.register_hook(partial(finals.accumulated, index)))
        finals.add(sorted(unused))
        loss.backward()  # type: ignore[no-untyped-call]
    for index in finals.reported:
        if trained[index].tensor.grad is not None:
            raise RuntimeError(
                f"a hook has changed the gradient of {trained[index].name} after autograd had "
                "accumulated it and its all-reduce had begun: change gradients only in "
                "Tensor.register_hook or Tensor.register_post_accumulate_grad_hook"
            )


class _Finals:
    """A custom autograd function may run a nested backward pass that adds to any gradient, as
    reentrant checkpointing does. So nothing is final until the last of them has run."""

    def __init__(self, gradients: Gradients, report: Callable[[int], None]) -> None:
        self.customs_left = 0
        self.reported: list[int] = []
        self._gradients, self._report = gradients, report
        self._waiting: list[int] = []
        self._is_in_custom = False

    def enter_custom(self, *_: Any) -> None:
        self._is_in_custom = True

    def leave_custom(self, *_: Any) -> None:
        self._is_in_custom = False
        self.customs_left -= 1
        self.add([])

    def accumulated(self, index: int, *_: Any) -> None:
        if not self._is_in_custom:
            self.add([index])

    def add(self, indices: list[int]) -> None:
        self._waiting += indices
        while self._waiting and not self.customs_left:
            index = self._waiting.pop()
            # This detaches `.grad` from the flat buffer, so a later write cannot reach it.
            self._gradients.collect([index])
            self.reported.append(index)
            self._report(index)


def nodes_of(loss: torch.Tensor) -> Iterator[Any]:
    """Yields each node of the autograd graph that ends in `loss` once."""
    seen: set[Any] = {None}
    pending: list[Any] = [loss.grad_fn]
    while pending:
        node = pending.pop()
        if node not in seen:
            seen.add(node)
            pending += (earlier for earlier, _ in node.next_functions)
            yield node
