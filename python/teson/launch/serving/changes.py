"""Watches what a call changes: a read's changes are undone, and all others must be savable."""

from __future__ import annotations

import array
import collections
import copy
import io
import itertools
import queue
import sys
import threading
import weakref
from collections.abc import Hashable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any

import numpy
import torch

from teson.launch import Refusal
from teson.launch.graph import kinds, set_layout
from teson.launch.graph.digests import digest_of
from teson.launch.graph.writer import Unsavable
from teson.launch.state.bulk import checksum_of
from teson.launch.state.census import Place, Values, assign_all, listed, runs_in_threads
from teson.launch.state.holders import (
    MEMBERS_MAX,
    MISSING,
    ORDER,
    WHOLE,
    Appended,
    Array,
    Cursor,
    Elements,
    Holder,
    Table,
    are_identical,
)
from teson.launch.state.packing import Packer
from teson.launch.state.values import ValueWriter, digest, map_leaves
from teson.launch.state.variables import ATOMS, is_user_class
from teson.launch.step.runner import StepRunner
from teson.launch.tensor.elements import checksums, is_ordinary
from teson.notices import NotChecked

from .actor_state import SAVING_ADVICE, ActorState
from .graph.writer import ActorWriter, is_resource
from .updates import version_of

# After a call, only the newest entries of a longer container are checked. Its other changes are
# found by the next read, round or checkpoint, so that a call's cost does not grow with the state.
_COMPARED_ENTRIES_MAX = 256
# The graph saves these, but the census does not see all their changes.
_UNSEEN = queue.SimpleQueue, io.StringIO, io.BytesIO, threading.Event, bytearray, array.array
_CONTAINERS = tuple(cls for cls in kinds.KINDS if hasattr(cls, "__len__"))


class ChangeWatch:
    """A Refusal from here ends the job. The call is then left out of the job's replay."""

    def __init__(self, state: ActorState, runner: StepRunner) -> None:
        self._state = state
        self._instance = state.instance
        self._workers = runner.workers
        self._registry = runner.registry
        self._census = runner.script.surroundings.census
        self._kept = set(self._registry.objects)
        self._has_changed = False  # whether the latest journaled call has evidently changed state
        # For each long container: its length, and the id of its last value, as last checked.
        self._ends = weakref.WeakKeyDictionary[Holder, tuple[int, int]]()
        # The checksums that the latest read has left, if no journaled call has run since.
        self._weight_sums: list[int] | None = None
        self._bulk_sums: dict[Holder, object] = {}

    @contextmanager
    def _watching(self, on_change: Any) -> Iterator[None]:
        self._census.on_change = on_change
        yield
        self._census.on_change = None
        if added := self._registry.objects.keys() - self._kept:
            raise Refusal(
                f"job.keep({min(added)}=...) is called in an endpoint, but a restarted worker only "
                "runs the constructor; call it there"
            )

    def _is_own(self, holder: Holder) -> bool:
        """Whether a holder is part of the actor or of the user's objects, and not a library's."""
        owner = holder.owner()
        is_kept_container = not owner.parent
        return owner.value is self._instance or is_kept_container or holder.is_scripts_own()

    def _is_in_graph(self, holder: Holder) -> bool:
        while not self._state.is_filled(holder.value):
            if self._state.is_opaque(holder.value) or not holder.parent:
                return False
            holder = holder.parent
        return True

    @contextmanager
    def saving(self, endpoint: str) -> Iterator[None]:
        """Surrounds a journaled call. Raises Refusal if it leaves state that cannot be saved."""
        self._weight_sums = None
        self._bulk_sums = {}
        tensors = self._registry.tensors()
        versions = _versions(tensors)
        changed: set[Holder] = set()
        suspects: dict[Place, None] = {}

        def on_change(holder: Holder, differences: dict[Hashable, Any]) -> None:
            if differences:
                changed.add(holder)
            if self._is_own(holder) or self._is_in_graph(holder):
                news = _without_old_elements(holder, differences).items()
                lost = (key for key, new in news if self._is_lost(holder, key, new))
                suspects.update(dict.fromkeys((holder, key) for key in lost))

        with self._watching(on_change):
            yield
            long = self._census.update_short(_COMPARED_ENTRIES_MAX)
        self._has_changed = any(holder.parent for holder in changed)
        self._has_changed |= versions != _versions(tensors)
        # The call may have removed a temporary value again.
        names = [
            holder.name(key)
            for holder, key in suspects
            if holder.parent and self._is_lost(holder, key, _whole_value(holder, key))
        ]
        for holder in long:
            newest = self._newest_entries(holder)
            is_own = newest and holder.parent and self._is_own(holder)
            if is_own and self._is_lost(holder, WHOLE, Appended(newest)):
                names.append(holder.name())
        if names:
            raise Refusal(
                f"{endpoint}() has changed {listed(names)}, which cannot be saved. {SAVING_ADVICE}"
            )

    def _newest_entries(self, holder: Holder) -> list[object]:
        """Returns the values that have been added at the end of a long container."""
        container = holder.value
        if isinstance(container, set) or not len(container):
            return []
        values = dict.values(container) if isinstance(container, dict) else container
        end = len(values), id(next(reversed(values)))
        recorded = holder.recorded.values() if type(holder) is Table else holder.get(WHOLE)
        earlier = self._ends.get(holder, (len(recorded), id(next(reversed(recorded)))))
        self._ends[holder] = end
        count = max(end[0] - earlier[0], 0)
        if end != earlier and self._is_in_graph(holder):  # A full deque does not grow.
            count = max(count, 1)
        return list(itertools.islice(reversed(values), count))

    def may_have_changed(self) -> bool:
        """Returns False only if the latest journaled call is known to have changed nothing."""
        return self._has_changed or bool(self._census.update() or self._bulk())

    def _bulk(self) -> list[Holder]:
        """Returns the user's containers and arrays whose changes the census may not see."""
        holders = self._census.holders.values()
        return [each for each in holders if _is_bulk(each) and self._is_own(each)]

    def _is_new_library_class(self, cls: type) -> bool:
        """A restarted worker rebuilds a library's objects only if the constructor has used one."""
        if cls in kinds.STANDARD_NAMES or is_user_class(cls) or kinds.is_record(cls):
            return False
        holder = self._census.holders.get(id(cls))
        return not (holder and holder.is_original())

    def _is_lost(self, holder: Holder, key: Hashable, value: object) -> bool:
        """Whether a restart would lose this value of an entry."""
        if value is MISSING:
            return False
        data = value.tail if type(value) is Appended else value
        is_cursor = type(holder) is Cursor and not isinstance(holder.value, _UNSEEN)
        if self._is_in_stateful(holder):
            return False
        if self._is_in_graph(holder) and not is_cursor:
            originals = self._state.originals
            if holder.has_attributes and originals.of(holder.value):
                return not (is_resource(data, originals) or self._is_savable(data))
            return not self._is_savable((key, data))
        owner = holder.owner()
        if not owner.parent and not is_cursor:  # `job.keep` saves only data.
            return not _is_kept_whole(data)
        if id(owner.value) in self._registry.parts(only_saved=True):  # It has a `state_dict`.
            return False
        packer = Packer(self._census, sys.maxsize, Holder.is_original)
        packer.refuse_classes(self._is_new_library_class)
        packer.add((holder, key), value)
        if (holder, key) not in packer.objects or packer.private:
            return False
        # A restarted worker makes its own logger or client, but not the data around such an object.
        return not packer.objects[holder, key] or isinstance(value, (*_CONTAINERS, tuple, Appended))

    def _is_in_stateful(self, holder: Holder) -> bool:
        owners = holder, *(parent for parent, _ in holder.lineage())
        return any(self._state.is_stateful(each.value) for each in owners)

    def _is_savable(self, value: object) -> bool:
        try:
            ActorWriter(self._state.originals).check(value)
        except Unsavable:
            return False
        return True

    @contextmanager
    def undoing(self, endpoint: str, results: list[object]) -> Iterator[None]:
        """Surrounds a read. Raises Refusal if the read makes a change that cannot be undone.

        The read leaves its value in `results`, where a copy replaces a value that the undoing may
        alter."""
        self._census.update()
        sums = {each: self._bulk_sums.get(each) or _checksum(each) for each in self._bulk()}
        sets = (each for each in self._census.holders.values() if isinstance(each.value, set))
        layouts = {each: set_layout.layout_of(each.value) for each in sets if self._is_own(each)}
        known = self._census.holders.copy()  # Other objects are the read's own.
        earlier: Values = {}

        def on_change(holder: Holder, differences: dict[Hashable, Any]) -> None:
            if known.get(id(holder.value)) is not holder:
                return
            keys = [WHOLE] if differences and type(holder) is Elements else list(differences)
            if type(holder) is Table:
                keys.append(ORDER)
            for key in keys:
                earlier.setdefault((holder, key), holder.get(key))

        changed: list[str] = []
        with self._restoring_modules(changed):
            with self._watching(on_change):
                yield
                self._census.update()
            changed += self._undo(endpoint, earlier, results)
        for holder, layout in layouts.items():
            if (holder, WHOLE) in earlier and not runs_in_threads():
                set_layout.arrange(holder.value, earlier[holder, WHOLE], layout)
                self._census.accept([holder])
        changed += (each.name() for each in sums if _checksum(each) != sums[each])
        self._bulk_sums = sums
        if changed:
            raise Refusal(
                f"the read-only endpoint {endpoint}() has changed {listed(changed)}, which cannot "
                "be undone; work on a copy, or remove read_only=True"
            )

    @contextmanager
    def _restoring_modules(self, changed: list[str]) -> Iterator[None]:
        """Restores modes, gradients and statistics. Adds the names of other writes to `changed`.

        Only a checksum shows a write through `.data`, as when PEFT merges an adapter."""
        index = self._registry.index()
        modes = [each.training for each in index.modules]
        trainable = index.trainable()
        gradients = [each.grad for each in trainable]
        statistics = {each: each.clone() for norm in index.norms for each in norm.buffers()}
        watched = {each: name for each, name in index.names.items() if each not in statistics}
        summed = list(watched)
        for name, gradient in zip(trainable.values(), gradients):
            if gradient is not None:
                watched[gradient] = f"{name}.grad"
        versions = list(map(version_of, watched))
        sums = self._weight_sums = self._weight_sums or checksums(summed)
        yield
        for old, new in (versions, map(version_of, watched)), (sums, checksums(summed)):
            changed += (name for name, a, b in zip(watched.values(), old, new) if a != b)
        for module, mode in zip(index.modules, modes):
            if module.training != mode:
                module.training = mode
        for tensor in index.names:
            if tensor.requires_grad != (tensor in trainable):
                tensor.requires_grad_(tensor in trainable)
        for parameter, gradient in zip(trainable, gradients):
            if parameter.grad is not gradient:
                parameter.grad = gradient
        for tensor, earlier_statistic in statistics.items():
            tensor.detach().copy_(earlier_statistic)

    def _undo(self, endpoint: str, values: Values, results: list[object]) -> list[str]:
        """Restores the earlier `values`, and returns the names of those that it cannot restore."""
        lasting = [
            (holder, key)
            for (holder, key), old in values.items()
            if type(holder) is Cursor or (type(holder) is Array and old is MISSING)
        ]
        for place in lasting:
            del values[place]
        orders = {place: values.pop(place) for place in list(values) if place[1] == ORDER}
        # A library's lazy setup stays, as it does after an item.
        values = {place: old for place, old in values.items() if not self._is_setup(*place)}
        # A dict gets its order last, once it has all its entries.
        values |= {place: old for place, old in orders.items() if not _begins_with(place[0], old)}
        own = [
            holder.name(key)
            for (holder, key), old in values.items()
            if holder.parent and self._is_own(holder) and old is not holder.get(key)
        ]
        if own:
            results[:] = map_leaves(_copy_of, results)
            problem = f"was changed by the read-only endpoint {endpoint}(), and has been restored"
            self._workers.warn_once(own, NotChecked(problem))
        if values:
            assign_all(values)
            self._census.update()
        return [holder.name(key) for holder, key in lasting if self._is_own(holder)]

    def _is_setup(self, holder: Holder, key: Hashable) -> bool:
        if self._is_own(holder) or not holder.parent:
            return False
        packer = Packer(self._census, sys.maxsize, Holder.is_original)
        packer.add((holder, key), holder.get(key))
        return (holder, key) in packer.objects


def _is_bulk(holder: Holder) -> bool:
    if type(holder.value) is numpy.ndarray:
        return holder.value.size > MEMBERS_MAX
    if isinstance(holder.value, _UNSEEN):
        return True
    if holder.size() <= MEMBERS_MAX:
        return False
    entries = holder.recorded.values() if type(holder) is Table else holder.get(WHOLE)
    return not set(map(type, entries)).issubset(ATOMS)


def _checksum(holder: Holder) -> object:
    if type(holder.value) is numpy.ndarray and not holder.value.dtype.hasobject:
        return digest(holder.value)
    is_quick = not isinstance(holder.value, _UNSEEN)
    return (is_quick and checksum_of(holder.value)) or digest_of(holder.value)


def _without_old_elements(holder: Holder, differences: dict[Hashable, Any]) -> dict[Hashable, Any]:
    """Checking a long list whole would be slow."""
    if type(holder) is not Elements or not differences:
        return differences
    old = set(map(id, holder.get(WHOLE)))
    elements = differences[WHOLE] if WHOLE in differences else differences.values()
    return {WHOLE: Appended([each for each in elements if id(each) not in old])}


def _begins_with(table: Holder, keys: list[Hashable]) -> bool:
    return are_identical(table.get(ORDER)[: len(keys)], keys)


def _copy_of(leaf: Any) -> object:
    if isinstance(leaf, torch.Tensor):
        return leaf.detach().clone() if is_ordinary(leaf) else leaf
    with suppress(Exception):  # What cannot be copied is probably not data, and is refused later.
        return copy.deepcopy(leaf)
    return leaf


def _whole_value(holder: Holder, key: Hashable) -> object:
    """Returns an entry's value in a form that a Packer does not mistake for an empty append."""
    if type(holder) in (Array, Cursor):
        return holder.value
    return list(holder.get(key)) if key == WHOLE and holder.size() else holder.get(key)


def _is_kept_whole(value: object) -> bool:
    try:
        ValueWriter(value, "")
    except Refusal:
        return False
    return not _has_custom_mapping(value)


def _has_custom_mapping(value: object) -> bool:
    """Whether data has a mapping that would be saved as a dict, such as a tokenizer's output."""
    if isinstance(value, Mapping):
        if not isinstance(value, dict) or type(value) not in kinds.STANDARD_NAMES:
            return True
        value = list(value.values())
    elements = value if isinstance(value, (list, tuple, collections.deque)) else ()
    return any(_has_custom_mapping(each) for each in elements if type(each) not in ATOMS)


def _versions(tensors: Iterable[torch.Tensor]) -> list[tuple[int, int | None]]:
    """Returns the version of each tensor, and that of its gradient."""
    pairs = ((each, each.grad if each.requires_grad else None) for each in tensors)
    return [(version_of(x), None if grad is None else version_of(grad)) for x, grad in pairs]
