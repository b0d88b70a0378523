"""Tracks how many microbatches each of the script's own Accelerators has accumulated.

A worker computes only some microbatches, but Accelerate's prepared optimizer must step as if the
worker had counted all microbatches.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from teson.launch import StateDict
from teson.launch.state.isolation import Changes

# This dict has the script's Accelerators, by a name that is the same on all workers. A Trainer's
# Accelerator is not included.
own = weakref.WeakValueDictionary[str, Any]()


def save() -> StateDict:
    return {
        name: (each.step, each.sync_gradients, each.scaler and each.scaler.state_dict())
        for name, each in own.items()
    }


def load(saved: StateDict) -> None:
    for name in saved.keys() & own.keys():
        accelerator = own[name]
        accelerator.step, accelerator.sync_gradients, scaler = saved[name]
        if scaler:
            accelerator.scaler.load_state_dict(scaler)


@contextmanager
def microbatch(number: int, report: Changes) -> Iterator[None]:
    """Surrounds a microbatch, which sees the count that the earlier microbatches would have left.

    Afterwards the count is as before, and `report` has the amount that the microbatch has added."""
    before = [(name, each, each.step, each.sync_gradients) for name, each in own.items()]
    for _, accelerator, _, _ in before:
        accelerator.step += number
    yield
    for name, accelerator, count, syncs in before:
        if added := accelerator.step - count - number:
            report.setdefault("accumulated", {})[name] = added
        accelerator.step = count
        accelerator.sync_gradients = syncs


def merge(reports: list[Changes]) -> None:
    """Counts all microbatches of a step. A count goes down only at a loader's end, and to 0."""
    for report in reports:
        for name, added in report.get("accumulated", {}).items():
            accelerator = own[name]
            accelerator.step = accelerator.step + added if added > 0 else 0
            steps = accelerator.gradient_accumulation_steps
            accelerator.sync_gradients = accelerator.step % steps == 0
