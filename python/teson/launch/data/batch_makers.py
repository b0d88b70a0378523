"""Finds the changes that a script makes to its data sets and collators, as a curriculum does.

A restarted worker reads its batches before loading the saved state. So the worker loads these
objects early, provided that the objects have not changed since the interrupted loop began.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator

from teson.launch.state.census import Census
from teson.launch.state.holders import Path, RandomGenerator
from teson.launch.state.values import leaves_of

from .loaders import journals


@dataclasses.dataclass
class BatchMakers:
    """The changed data sets and collators at a checkpoint."""

    settled: list[Path]  # the paths of the objects that have not changed within the running loop
    changing: list[str]  # the names of the changed variables in the remaining objects


def find_batch_makers(census: Census, loop_began: int) -> BatchMakers:
    """Finds the changes. `loop_began` is the census's time at the innermost loop's start."""
    found = BatchMakers(settled=[], changing=[])
    for part in _data_sets_and_collators():
        # The loader's journal restores random number generators.
        inside = (each for each in census.inside(part) if type(each) is not RandomGenerator)
        changed = [each for each in inside if each.changes]
        if any(each.changed_at > loop_began for each in changed):
            found.changing.extend(each.name(key) for each in changed for key in each.changes)
        elif changed and not leaves_of(path := census.holders[id(part)].path()):
            found.settled.append(path)
    return found


def unrecorded_changes() -> list[str]:
    """Names the changes to data sets within a pass that a restart cannot repeat."""
    schedules = (vars(each).get("schedule") for each in list(journals.values()))
    return sorted(name for each in schedules if each for name in each.unrecorded)


def _data_sets_and_collators() -> Iterator[object]:
    for journal in list(journals.values()):
        loader = journal.loader()
        # Persistent workers keep their first copies of the data set and the collator.
        if loader is None or loader.persistent_workers:
            continue
        parts = loader.dataset, loader.collate_fn
        # The data set is a Trainer's SeededDataset.
        if hasattr(type(loader.dataset), "_teson_parts"):
            dataset, collator = loader.dataset._teson_parts()
            parts = dataset, getattr(collator, "data_collator", collator)
        yield from parts
