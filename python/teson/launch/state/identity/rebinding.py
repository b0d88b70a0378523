"""Repeats assignments that involve kept state, such as `self.current = self.hard`.

Kept state is saved as a tree of values, which does not record aliases. Containers are loaded in
place, so that other references to a container stay valid. An entry that the script has bound to
another container must thus be rebound first, or the load would overwrite the entry's earlier
container.
"""

from __future__ import annotations

import collections
import copy
from collections.abc import Hashable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

from teson.launch.state.census import Census
from teson.launch.state.holders import ORDER, WHOLE, Array, Change, Holder, Path
from teson.launch.state.values import leaves_of, memory_of, restore

_CONTAINERS = (dict, list, set, collections.deque)

Entries = list[tuple[Path, Hashable, bool]]  # The flag says whether the entry has changed.
# A binding has the entries that were assigned one object, that object's path within the kept state,
# and the object's *origin*: the path at which a restarted worker has the object too.
Binding = tuple[Entries, Path, Path | None]


def find_bindings(census: Census, kept: set[object]) -> list[Binding]:
    """Returns the assignments of containers and tensors whose `memory_of` is in `kept`."""
    assigned: dict[Holder, Entries] = collections.defaultdict(list)
    changed = (each for each in census.holders.values() if each.changes and each.is_original())
    for holder in (each for each in changed if not each.is_saved_whole):
        keys = {key for key, change in holder.changes.items() if change == Change.STATE}
        if type(holder.value) is list:  # A load may replace all elements of a list.
            keys.update(holder.members())
        for key in keys - {WHOLE, ORDER}:
            own = census.holders.get(id(holder.get(key)))
            if own and (type(own) is Array or isinstance(own.value, _CONTAINERS)):
                assigned[own].append((holder.path(), key, key in holder.changes))

    bindings: list[Binding] = []
    for own, entries in assigned.items():
        if memory_of(own.value) in kept and (source := _path_in_kept_state(own, census, kept)):
            bindings.append((entries, source, own.path() if own.is_original() else None))
    # A path with an object as a key cannot be sent.
    return [each for each in bindings if not leaves_of(each)]


def _path_in_kept_state(own: Holder, census: Census, kept: set[object]) -> Path | None:
    """Returns a path to `own` through a kept container, or else through a trainer or callback."""
    parents = filter(None, (own.parent, *map(census.holders.get, own.referrers)))
    for parent in sorted(parents, key=lambda each: id(each.value) not in kept):
        if id(parent.value) in kept or not census.find(parent.path()[:1]).is_namespace:
            for key, value in parent.members().items():
                if value is own.value:
                    return *parent.path(), key
    return None


@contextmanager
def rebinding(census: Census, bindings: list[Binding]) -> Iterator[None]:
    """Surrounds the load of the kept state. The block must leave the census up to date."""
    originals: dict[Path, Holder] = {}
    for entries, source, origin in bindings:
        for path, key, _ in entries:
            # An entry that is still missing has nothing to overwrite.
            with suppress(LookupError, TypeError, RecursionError):
                holder = census.find(path)
                if origin:
                    originals[source] = census.find(origin)
                    holder.assign(key, originals[source].value)
                elif isinstance(holder.get(key), _CONTAINERS):
                    holder.assign(key, _copy_containers(holder.get(key)))
    yield

    # The load may have given each entry an object of its own.
    places = []
    for entries, source, _ in bindings:
        with suppress(LookupError):
            loaded = census.find(source)
            own = originals.get(source, loaded)
            if type(own) is Array:
                own.assign(WHOLE, loaded.value)
            elif own.value is not loaded.value:
                restore(own.value, loaded.value)
            for path, key, has_changed in entries:
                census.find(path).assign(key, own.value)
                if has_changed:
                    places.append((census.find(path), key))
    if bindings:
        census.update(is_thorough=False)
    for holder, key in places:  # The entries belong in this worker's own checkpoints too.
        holder.changes[key] = Change.STATE


def _copy_containers(value: Any) -> Any:
    """Copies nested containers with their classes, which a checkpoint does not hold."""
    if not isinstance(value, _CONTAINERS):
        return value
    copied: Any = copy.copy(value)
    if isinstance(value, set):
        return copied
    for key, item in value.items() if isinstance(value, dict) else enumerate(value):
        copied[key] = _copy_containers(item)
    return copied
