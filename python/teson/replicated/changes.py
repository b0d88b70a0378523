"""Watches what a call changes: a read's changes are undone, and all others must be savable."""

from __future__ import annotations

import collections
import copy
import dataclasses
import sys
import weakref
from collections.abc import Hashable, Iterable, Iterator
from contextlib import contextmanager, suppress
from types import SimpleNamespace
from typing import Any

import numpy
import torch

from teson.launch import Refusal
from teson.launch.state.bulk import QUICK_BYTES_MAX, Checksum, checksum_of
from teson.launch.state.census import Place, Values, assign_all, listed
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
from teson.launch.state.values import ValueWriter, checksums, is_ordinary, map_leaves
from teson.launch.state.variables import ATOMS, is_user_class
from teson.launch.step.runner import StepRunner
from teson.launch.tensor.sharded_tensor import ShardedTensor

from .state import CONTAINERS, SAVED_MAPPINGS, has_custom_mapping


class ChangeWatch:
    """A Refusal from here ends the job. The call is then left out of the job's replay."""

    def __init__(self, instance: object, runner: StepRunner) -> None:
        self._instance = instance
        self._workers = runner.workers
        self._registry = runner.registry
        self._census = runner.script.surroundings.census
        self._kept = set(self._registry.objects)
        self._has_changed = False  # whether the latest journaled call has evidently changed state
        self._uncompared = weakref.WeakSet[Holder]()  # the bulk that has no checksum

    @contextmanager
    def _watching(self, on_change: Any, is_thorough: bool) -> Iterator[None]:
        self._census.on_change = on_change
        yield
        self._census.update(is_thorough)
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

    @contextmanager
    def saving(self, endpoint: str) -> Iterator[None]:
        """Surrounds a journaled call. Raises Refusal if it leaves state that cannot be saved."""
        tensors = self._registry.tensors()
        versions = _versions(tensors)
        changed: set[Holder] = set()
        suspects: dict[Place, None] = {}

        def on_change(holder: Holder, differences: dict[Hashable, Any]) -> None:
            if differences:
                changed.add(holder)
            if self._is_own(holder):
                appended = holder.appended()  # Checking a long list whole would be slow.
                differences = {WHOLE: appended} if appended else differences
                lost = (key for key, new in differences.items() if self._is_lost(holder, key, new))
                suspects.update(dict.fromkeys((holder, key) for key in lost))

        with self._watching(on_change, is_thorough=False):
            yield
        self._has_changed = any(holder.parent for holder in changed)
        self._has_changed |= versions != _versions(tensors)
        # The call may have removed a temporary value again.
        names = [
            holder.name(key)
            for holder, key in suspects
            if holder.parent and self._is_lost(holder, key, _whole_value(holder, key))
        ]
        if names:
            raise Refusal(
                f"{endpoint}() has changed {listed(names)}, which cannot be saved. Make such an "
                "object in the constructor, and give it state_dict() and load_state_dict() if it "
                "changes. Otherwise hold data: numbers, tensors, built-in containers or dataclasses"
            )

    def may_have_changed(self) -> bool:
        """Returns False only if the latest journaled call is known to have changed nothing."""
        return self._has_changed or bool(self._census.update() or self._bulk())

    def _bulk(self) -> list[Holder]:
        """Returns the user's containers and arrays that are too long for the census to read."""
        holders = self._census.holders.values()
        return [each for each in holders if _is_bulk(each) and self._is_own(each)]

    def _is_new_library_class(self, cls: type) -> bool:
        """A restarted worker rebuilds a library's objects only if the constructor has used one."""
        if cls is SimpleNamespace or is_user_class(cls) or dataclasses.is_dataclass(cls):
            return False
        holder = self._census.holders.get(id(cls))
        return not (holder and holder.is_original())

    def _is_lost(self, holder: Holder, key: Hashable, value: object) -> bool:
        """Whether a restart would lose this value of an entry."""
        if value is MISSING:
            return False
        owner = holder.owner()
        if not owner.parent and type(holder) is not Cursor:  # `job.keep` saves only data.
            return not _is_kept_whole(value.tail if type(value) is Appended else value)
        if id(owner.value) in self._registry.parts(only_saved=True):  # It has a `state_dict`.
            return False
        packer = Packer(self._census, sys.maxsize, Holder.is_original)
        packer.refuse_classes(self._is_new_library_class)
        packer.add((holder, key), value)
        if (holder, key) not in packer.objects or packer.private:
            return False
        # A restarted worker makes its own logger or client, but not the data around such an object.
        return not packer.objects[holder, key] or isinstance(value, (*CONTAINERS, Appended))

    @contextmanager
    def undoing(self, endpoint: str, sums_weights: bool, results: list[object]) -> Iterator[None]:
        """Surrounds a read. Raises Refusal if the read makes a change that cannot be undone.

        Only `sums_weights` shows a write through `.data`, as when PEFT merges an adapter. The read
        leaves its value in `results`, where a copy replaces a value that the undoing may alter."""
        self._census.update()
        sums = self._checksums(self._bulk())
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
        with self._restoring_modules(sums_weights, changed):
            with self._watching(on_change, is_thorough=True):
                yield
            changed += self._undo(endpoint, earlier, results)
        later = self._checksums(sums)
        changed += (each.name() for each in sums if later.get(each) != sums[each])
        if changed:
            raise Refusal(
                f"the read-only endpoint {endpoint}() has changed {listed(changed)}, which cannot "
                "be undone; work on a copy, or remove read_only=True"
            )

    def _checksums(self, bulk: Iterable[Holder]) -> dict[Holder, Checksum]:
        found = {}
        for holder in bulk:
            if holder in self._uncompared:
                continue
            is_huge = type(holder) is Array and holder.value.nbytes > QUICK_BYTES_MAX
            if not is_huge and (checksum := checksum_of(holder.value, QUICK_BYTES_MAX)):
                found[holder] = checksum
                continue
            self._uncompared.add(holder)
            problem = "is too large to compare after each read, so no read may change its entries"
            self._workers.warn_once([holder.name()], problem)
        return found

    @contextmanager
    def _restoring_modules(self, sums_weights: bool, changed: list[str]) -> Iterator[None]:
        """Restores modes, gradients and statistics. Adds the names of other writes to `changed`."""
        index = self._registry.index()
        modes = [each.training for each in index.modules]
        trainable = index.trainable()
        gradients = [each.grad for each in trainable]
        statistics = {each: each.clone() for norm in index.norms for each in norm.buffers()}
        watched = {each: name for each, name in index.names.items() if each not in statistics}
        summed = list(watched) if sums_weights else []
        for name, gradient in zip(trainable.values(), gradients):
            if gradient is not None:
                watched[gradient] = f"{name}.grad"
        versions = list(map(_version_of, watched))
        sums = checksums(summed)
        yield
        for old, new in (versions, map(_version_of, watched)), (sums, checksums(summed)):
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
            self._workers.warn_once(own, problem)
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
    if holder.size() <= MEMBERS_MAX:
        return False
    entries = holder.recorded.values() if type(holder) is Table else holder.get(WHOLE)
    return not set(map(type, entries)).issubset(ATOMS)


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
    # A defaultdict is filled in place, if the constructor has made one there.
    return not has_custom_mapping(value, (*SAVED_MAPPINGS, collections.defaultdict))


def _versions(tensors: Iterable[torch.Tensor]) -> list[tuple[int, int | None]]:
    """Returns the version of each tensor, and that of its gradient."""
    pairs = ((each, each.grad if each.requires_grad else None) for each in tensors)
    return [(_version_of(x), None if grad is None else _version_of(grad)) for x, grad in pairs]


def _version_of(tensor: torch.Tensor) -> int:
    if isinstance(tensor, ShardedTensor):
        return tensor.backing.version
    return 0 if tensor.is_inference() else tensor._version
