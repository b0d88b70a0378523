"""Finds what a script has changed between its outermost loops, while the census was closed."""

from __future__ import annotations

import collections
from collections.abc import Collection, Hashable, Iterator
from typing import Any

from .census import Census
from .holders import LONG, WHOLE, Change, Elements, Entries, Holder, Path, different_entries
from .registry import StateRegistry
from .stamps import is_own_object, stamp_of
from .values import is_data
from .variables import ATOMS

_DEPTH_MAX = 4  # A script may store a stage's results this many containers deep.
_COLLECTIONS = (list, dict, collections.defaultdict, collections.OrderedDict, collections.Counter)


class BetweenLoops:
    """Compares the script's variables with their values at the start of the first loop."""

    def __init__(self, census: Census, registry: StateRegistry) -> None:
        self._census = census
        self._registry = registry
        self._first_stamps: dict[tuple[Path, Hashable], int] = {}  # the variables' stamps
        # `_first_entries` has the entries of the `_collections`, with ids in place of objects.
        self._first_entries: dict[tuple[Path, int], Entries] = {}

    def mark_changes(self) -> None:
        """Marks the differences in a census that has just been taken, as a loop begins.

        New entries of lists and dicts are saved. Any other variable is checked by its stamp."""
        is_first_loop = not self._first_stamps
        collected = {}
        for path, holder in self._collections():
            # Ids stand for objects, which this record must not keep alive.
            members = holder.members().items()
            entries = {key: each if type(each) in ATOMS else id(each) for key, each in members}
            collected[path, id(holder.value)] = entries
            first = self._first_entries.get((path, id(holder.value)))
            if first is not None:
                _mark_results(holder, different_entries(first, entries))
        if is_first_loop:
            self._first_entries = collected

        for holder, key, value in self._census.variables():
            place = holder.path(), key
            is_followed = ((key,), id(value)) in self._first_entries
            if is_first_loop:
                self._first_stamps[place] = stamp_of(value, self._registry)
            elif not is_followed:
                if stamp_of(value, self._registry) != self._first_stamps.get(place):
                    holder.changes[key] = Change.REBUILT

    def _collections(self) -> Iterator[tuple[Path, Holder]]:
        """Yields the lists and dicts in the script's variables and in the script's own objects.

        A container is yielded once for each path from a variable, since aliases come and go."""
        variables = self._census.variables()
        pending: list[tuple[Path, Any]] = [((key,), value) for _, key, value in variables]
        for path, value in pending:
            holder = self._census.holders.get(id(value))
            if not holder or holder.is_namespace:
                continue
            is_collection = type(value) in _COLLECTIONS
            if is_collection:
                yield path, holder
            may_enter = len(path) < _DEPTH_MAX and holder.size() <= LONG
            if may_enter and (is_collection or is_own_object(value)):
                pending += (((*path, key), each) for key, each in holder.members().items())


def _mark_results(holder: Holder, keys: Collection[Hashable]) -> None:
    """Marks the entries that a list or dict has gained between loops, so that they are saved.

    The entries may be the results of training stages that a restart skips. If an entry cannot be
    saved, the container is only checked by its stamp."""
    values = map(holder.members().get, keys)
    if keys and all(is_data(each) or is_own_object(each) for each in values):
        changed = [WHOLE, *keys] if type(holder) is Elements else keys
        holder.changes = dict.fromkeys(changed, Change.STATE)
    elif keys and holder.parent:
        holder.parent.changes[holder.key] = Change.REBUILT
