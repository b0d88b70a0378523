"""Watches what a call changes: a read's changes are undone, and all others must be savable."""

from __future__ import annotations

import collections
import dataclasses
import sys
from collections.abc import Hashable, Iterator
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any

import torch

from teson.launch import Refusal
from teson.launch.state.census import Place, Values, assign_all, listed
from teson.launch.state.holders import MISSING, WHOLE, Appended, Array, Cursor, Holder
from teson.launch.state.packing import Packer
from teson.launch.state.values import ValueWriter, checksums
from teson.launch.state.variables import is_user_class
from teson.launch.step.rounds import is_power_of_two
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
        self._reads = collections.Counter[str]()  # by endpoint
        self._compared_at: dict[str, int] = {}  # by endpoint: the step of its last read
        self.has_changed = False  # whether the latest journaled call has changed any state
        self._writing_reads: set[str] = set()  # the read-only endpoints that have changed something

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
        versions = list(map(_version_of, tensors))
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
        self.has_changed = any(holder.parent for holder in changed)
        self.has_changed |= versions != list(map(_version_of, tensors))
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
    def undoing(self, endpoint: str, is_users: bool) -> Iterator[None]:
        """Surrounds a read. Raises Refusal if the read makes a change that cannot be undone."""
        self._reads[endpoint] += 1
        is_thorough = is_power_of_two(self._reads[endpoint]) or endpoint in self._writing_reads
        # Only checksums show a write through `.data`, as when PEFT merges an adapter.
        step = self._workers.step
        compares = is_users and self._compared_at.get(endpoint) != step
        self._compared_at[endpoint] = step
        if is_thorough:
            self._census.update()
        index = self._registry.index()

        def marks() -> list[object]:
            versions = map(_version_of, index.names)
            return list(zip(versions, checksums(index.names)) if compares else versions)

        before = marks()
        modes = [each.training for each in index.modules]
        trainable = index.trainable()
        gradients = [each.grad for each in trainable]
        statistics = {each: each.clone() for norm in index.norms for each in norm.buffers()}
        known = self._census.holders.copy()  # Other objects are the read's own.
        earlier: Values = {}

        def on_change(holder: Holder, differences: dict[Hashable, Any]) -> None:
            # What only a round's thorough comparison finds may be the write of an earlier call.
            is_old = not is_thorough and (holder.is_dormant or not holder.has_changed(False))
            for key in differences if known.get(id(holder.value)) is holder and not is_old else ():
                earlier.setdefault((holder, key), holder.get(key))

        with self._watching(on_change, is_thorough):
            yield
        changed = [
            name
            for (tensor, name), old, new in zip(index.names.items(), before, marks())
            if old != new and tensor not in statistics
        ]
        changed += self._undo(endpoint, earlier)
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
        if changed:
            raise Refusal(
                f"the read-only endpoint {endpoint}() has changed {listed(changed)}, which cannot "
                "be undone; work on a copy, or remove read_only=True"
            )

    def _undo(self, endpoint: str, values: Values) -> list[str]:
        """Restores the earlier `values`, and returns the names of those that it cannot restore."""
        lasting = [
            (holder, key)
            for (holder, key), old in values.items()
            if type(holder) is Cursor or (type(holder) is Array and old is MISSING)
        ]
        for place in lasting:
            del values[place]
        # A library's lazy setup stays, as it does after an item.
        values = {place: old for place, old in values.items() if not self._is_setup(*place)}
        own = [
            holder.name(key)
            for (holder, key), old in values.items()
            if holder.parent and self._is_own(holder) and old is not holder.get(key)
        ]
        if values:
            assign_all(values)
            self._census.update(is_thorough=False)
        if own:
            self._writing_reads.add(endpoint)
            problem = f"was changed by the read-only endpoint {endpoint}(), and has been restored"
            self._workers.warn_once(own, problem)
        return [holder.name(key) for holder, key in lasting if self._is_own(holder)]

    def _is_setup(self, holder: Holder, key: Hashable) -> bool:
        if self._is_own(holder) or not holder.parent:
            return False
        packer = Packer(self._census, sys.maxsize, Holder.is_original)
        packer.add((holder, key), holder.get(key))
        return (holder, key) in packer.objects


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


def _version_of(tensor: torch.Tensor) -> int:
    if isinstance(tensor, ShardedTensor):
        return tensor.backing.version
    return 0 if tensor.is_inference() else tensor._version
