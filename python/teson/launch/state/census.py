"""The census: a scan of the objects that a script can reach, which detects changes to its state.

The census walks the object graph once, libraries' objects included, and makes a shallow record of
each object (holders.py). Later updates compare the objects with their records, and walk only new
objects. Checkpoints, items' side effects and main-process blocks all find changes in this way.
"""

from __future__ import annotations

import functools
import os
import queue
import sys
import threading
import traceback
import weakref
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator
from types import FrameType
from typing import Any

import numpy
import torch

from teson.common.own_code import is_user_file
from teson.launch import NamedObjects
from teson.launch.runtime.analysis import warn_of_error
from teson.launch.runtime.call_site import caller, is_adapted

from .holders import (
    LONG,
    Array,
    Attributes,
    Change,
    Cursor,
    Holder,
    Path,
    Table,
    different_entries,
    kind_of,
)
from .identity.contents import Contents
from .registry import StateRegistry, UncomparedState
from .values import memory_of
from .variables import ATOMS, is_user_object

HOLDERS_MAX = 300_000
_NAMES_SHOWN = 5
_SETTLING_UPDATES = 8
_SETTLING_HOLDERS_MIN = 64  # Any change of the idle tier costs a slow pass over it.

Place = tuple[Holder, Hashable]  # an entry of a holder
Values = dict[Place, Any]


class Census:
    """A tree with one holder for each reachable object, under the first path that led to it.

    Comparisons run for every microbatch, so holders come in three tiers. An *awake* holder is
    compared each time. *Idle* holders have not changed lately, and are compared together in one
    pass. A *dormant* holder lies within a long container, and only thorough comparisons read it.

    The census keeps objects alive until the next `update`, so `close` it when it is not needed."""

    def __init__(
        self, roots: Callable[[], NamedObjects], registry: StateRegistry | None = None
    ) -> None:
        """`roots` returns the objects from which the walk starts, by name.

        The `registry` saves its own weights and optimizer state, so those are not watched."""
        self._find_roots = roots
        self._registry = registry or StateRegistry()
        # Paths avoid these variables where they can, since a restarted worker may lack them.
        self.temporaries: set[str] = set()
        self.enters_queues = False  # A script's queues belong to threads that prefetch.
        self.holders: dict[int, Holder] = {}  # by the id of their object
        self.time = 0  # the number of updates so far
        # This function gets each changed holder with its differences, while it has its old record.
        self.on_change: Callable[[Holder, dict[Hashable, Any]], None] | None = None
        self.close()

    def close(self) -> None:
        """Lets go of all objects. The next `update` walks anew."""
        for holder in self.holders.values():
            holder.children = {}  # Without cycles, they are freed at once.
        self._root = Table({})
        self._weight_memory: set[object] = set()
        self._awake: dict[int, Holder] = {}  # the holders that every comparison reads
        self._idle: dict[int, Holder] = {}
        self._idle_contents: Contents | None = None
        self._has_compared_idle = False  # Later objects may be short-lived, and start awake.
        self._settled_at = self.time
        self.holders = {}
        self.unrecorded: set[Place] = set()  # See `release_values`.

    def changed(self, is_thorough: bool) -> list[Holder]:
        """Returns the holders that may differ from their records.

        Only a thorough comparison reads tensors, and long containers that have never changed."""
        if self.time >= self._settled_at + _SETTLING_UPDATES:
            self._settle()
        if not (self._idle_contents and self._idle_contents.are_unchanged()):
            self._wake_changed()
        holders = self.holders if is_thorough else self._awake
        return [each for each in holders.values() if each.has_changed(is_thorough)]

    def changed_inside(self, entries_max: int) -> list[Holder]:
        """Compares the long containers and NumPy arrays of up to so many entries thoroughly."""
        found = []
        for holder in self._awake.values():
            size = holder.value.size if type(holder.value) is numpy.ndarray else holder.size()
            if LONG < size <= entries_max and holder.has_changed(is_thorough=True):
                found.append(holder)
        return found

    def _settle(self) -> None:
        """Moves holders that have stopped changing to the idle tier."""
        objects = (each for each in self._awake.values() if each.has_attributes and each.container)
        quiet = [each for each in objects if 0 < each.changed_at <= self._settled_at]
        self._settled_at = self.time
        if len(quiet) >= _SETTLING_HOLDERS_MIN:
            for holder in quiet:
                self._idle[id(holder.value)] = self._awake.pop(id(holder.value))
            self._idle_contents = None

    def _wake_changed(self) -> None:
        """Wakes the idle holders that have changed.

        Their contents are recorded first, since another thread may change them during the pass."""
        self._has_compared_idle |= bool(self._idle)
        self._idle_contents = Contents(each.container for each in self._idle.values())
        for holder in list(self._idle.values()):
            if holder.has_changed(is_thorough=False):
                self._wake(holder)

    def _leave_idle(self, holder: Holder) -> None:
        if self._idle.pop(id(holder.value), None):
            self._idle_contents = None

    def _wake(self, holder: Holder) -> None:
        self._leave_idle(holder)
        self._awake[id(holder.value)] = holder

    def update(self, is_thorough: bool = True) -> list[Place]:
        """Brings all records up to date, and returns the places that have changed."""
        self._root.value = self._find_roots()
        self._root.record()
        return self.accept(self.changed(is_thorough), is_thorough)

    def update_short(self, entries_max: int) -> list[Holder]:
        """Works like a quick `update`, but returns the longer containers and leaves them unread."""
        if not (self._idle_contents and self._idle_contents.are_unchanged()):
            self._wake_changed()
        awake = self._awake.values()
        long = [each for each in awake if each.container is not None and each.size() > entries_max]
        short = (each for each in awake if each.size() <= entries_max)
        self.accept([each for each in short if each.has_changed(is_thorough=False)])
        return long

    def accept(self, changed: list[Holder], is_thorough: bool = False) -> list[Place]:
        """Works like `update`, for holders that are known to have changed."""
        places: list[Place] = []
        self.time += 1
        for holder in changed:
            keys = holder.differences()
            if self.on_change:
                self.on_change(holder, keys)
            members = holder.members()
            holder.is_dormant = False
            holder.record()
            keys |= different_entries(members, holder.members())
            for key in keys.keys() - holder.changes.keys() if holder.has_attributes else ():
                if type(holder.children.get(key)) in (Attributes, Holder):
                    holder.replaced[key] = weakref.ref(holder.children[key])
            holder.changes.update(dict.fromkeys(keys, Change.STATE))
            holder.changed_at = self.time
            places += ((holder, key) for key in keys)
            self._wake(holder)

        for holder in self._relink([self._root, *changed]):
            if is_thorough and type(holder) is Array:
                holder.has_changed(is_thorough)  # The first reading is its reference.
        # A script may set an object aside, as `compute_metrics` during an evaluation.
        for holder, key in places:
            if key in holder.replaced and holder.replaced[key]() is holder.children.get(key, False):
                holder.changes.pop(key, None)
        # A holder without a parent is no longer reachable.
        return [(holder, key) for holder, key in places if holder.parent and key in holder.changes]

    def note_undone(self, holder: Holder) -> None:
        """Works like `accept` for a holder that equals its record again, without reading it."""
        if holder.parent:  # The holder's object may have left the census meanwhile.
            holder.is_dormant = False
            holder.changed_at = self.time
            self._wake(holder)

    def release_values(self) -> None:
        """Records None for the `unrecorded` places, so that a replaced value is freed."""
        self.unrecorded = {(holder, key) for holder, key in self.unrecorded if holder.parent}
        values = recorded_at(self.unrecorded)
        assign_all(dict.fromkeys(values))
        self.accept([holder for holder, _ in values])
        assign_all(values)

    def find(self, path: Path) -> Holder:
        """Returns the holder at another worker's path. Raises KeyError if there is none."""
        holder: Holder = self._root
        for key in path:
            holder = holder.children.get(key) or self.holders[id(holder.members()[key])]
        return holder

    def variables(self) -> Iterator[tuple[Holder, Hashable, Any]]:
        """Yields the namespace, name and value of each of the script's variables."""
        for holder in self._root.children.values():
            if holder.is_namespace:
                yield from ((holder, *pair) for pair in holder.members().items())

    def inside(self, *values: object) -> set[Holder]:
        """Returns the holders that objects refer to, other than through global variables."""
        found: set[Holder] = set()
        pending = list(values)
        for each in pending:
            holder = self.holders.get(id(each))
            if holder and holder not in found and not holder.is_namespace:
                found.add(holder)
                pending += holder.members().values()
        return found

    def _relink(self, changed: list[Holder]) -> list[Holder]:
        """Updates the tree from the `changed` holders' records. Returns the visited holders."""
        # A replaced entry takes its whole subtree out of the census.
        loose: dict[int, Holder] = {}
        for holder in changed:
            members = holder.members()
            for key, child in list(holder.children.items()):
                if members.get(key) is not child.value:
                    self._detach(holder.children.pop(key), loose)

        # What has lost its parent may still be reachable through another holder.
        referrers = {number for each in loose.values() for number in each.referrers}
        pending = [self.holders[number] for number in referrers if number in self.holders]
        pending += self._reattach(pending, loose)
        pending += (each for each in changed if id(each.value) not in loose)
        self._weight_memory = self._registry.weight_memory()
        # Temporaries and sets come last, so that they name only objects that have no other path.
        self._walk(pending, loose, is_last=False)
        deferred = [each for each in pending if each.is_namespace or type(each.value) is set]
        return pending + self._walk(deferred, loose, is_last=True)

    def _reattach(self, referrers: list[Holder], loose: dict[int, Holder]) -> list[Holder]:
        """Attaches and returns the `loose` holders that an unchanged entry still leads to.

        Such a path is valid on a restarted worker, even if the script has swapped other names."""
        attached = []
        for parent in referrers:
            if type(parent.value) is set or not parent.is_original():
                continue
            for key, value in parent.members().items():
                if id(value) not in loose or id(value) in self.holders or key in parent.changes:
                    continue
                if not (parent.is_namespace and key in self.temporaries):
                    self._attach(loose[id(value)], parent, key)
                    attached.append(loose[id(value)])
        return attached

    def _walk(self, pending: list[Holder], loose: dict[int, Holder], is_last: bool) -> list[Holder]:
        """Attaches the new objects below `pending`, and returns `pending` with their holders added.

        `loose` holders are reused, with their records. Only the last walk enters temporaries and
        sets."""
        optimizers = self._registry.of_type(torch.optim.Optimizer).values()
        skipped = {id(getattr(each, "state", None)) for each in optimizers}
        for parent in pending:  # The list grows, which makes the walk breadth first.
            for key, value in parent.members().items():
                if type(value) in ATOMS or id(value) in skipped:
                    continue
                is_temporary = parent.is_namespace and key in self.temporaries
                if (is_temporary or type(parent.value) is set) and not is_last:
                    continue
                if known := self.holders.get(id(value)):
                    known.referrers.add(id(parent.value))
                elif len(self.holders) < HOLDERS_MAX:
                    child = loose.get(id(value)) or self._make_or_skip(value, parent)
                    self._attach(child, parent, key)
                    pending.append(child)
        return pending

    def _make_or_skip(self, value: object, parent: Holder) -> Holder:
        """An object that cannot be read gets a holder that does not watch it."""
        try:
            return self._make(value, parent)
        except Exception as error:  # A context manager would slow down the walk.
            warn_of_error(f"a {type(value).__name__}", "pass its state to job.keep()", error)
            return Holder(value)

    def _make(self, value: object, parent: Holder) -> Holder:
        """Returns a holder for a newly found object, with its first record."""
        kind = kind_of(value)
        if kind in (Array, Cursor) and memory_of(value) in self._weight_memory:
            kind = Holder if kind is Array else Attributes
        if issubclass(type(value), threading.local) and parent.is_scripts_own():
            kind = Attributes
        if self.enters_queues and issubclass(type(value), queue.Queue):
            kind = Attributes
        is_library = parent.parent and kind is Attributes and not is_user_object(value)
        if is_library:
            attributes = getattr(value, "__dict__", {}).values()
            if any(issubclass(type(each), threading.Thread) for each in attributes):
                kind = Holder  # A client or a tracker with a thread changes in the background.

        # A long container is probably a data set, unless it lists layers or experts.
        is_in_bulk = parent.is_dormant or parent.size() > LONG
        holder = kind(value, is_in_bulk and not issubclass(type(value), torch.nn.Module))
        holder.record()
        return holder

    def _attach(self, holder: Holder, parent: Holder, key: Hashable) -> None:
        """Links a holder into the tree, and chooses its tier."""
        holder.parent = parent
        holder.key = key
        parent.children[key] = self.holders[id(holder.value)] = holder
        if holder.is_dormant or type(holder) is Holder:
            return
        if holder.container is None or holder.size() > LONG or self._has_compared_idle:
            self._wake(holder)
        else:
            self._idle[id(holder.value)] = holder
            self._idle_contents = None

    def _detach(self, top: Holder, loose: dict[int, Holder]) -> None:
        """Moves a subtree's holders from the census to `loose`."""
        pending = [top]
        for holder in pending:
            pending += holder.children.values()
            holder.children = {}
            holder.parent = None
            loose[id(holder.value)] = self.holders.pop(id(holder.value))
            self._awake.pop(id(holder.value), None)
            self._leave_idle(holder)


def differences_in(changed: Iterable[Holder]) -> Values:
    """Returns the present value of each entry that differs from its holder's record."""
    return {(each, key): new for each in changed for key, new in each.differences().items()}


def recorded_at(places: Iterable[Place]) -> Values:
    """Returns the values that the holders have recorded. Assigning them undoes the changes."""
    return {(holder, key): holder.get(key) for holder, key in places}


def assign_all(values: Values) -> None:
    """Changes the objects, but not their records."""
    for (holder, key), value in values.items():
        holder.assign(key, value)


def script_roots(registry: StateRegistry, frames: Collection[object] = ()) -> NamedObjects:
    """Returns the roots of a census, under names that are the same on all workers.

    The roots are the objects of `job.keep`, and the variables of `frames` and of the script's
    running functions."""
    found: list[tuple[str, object]] = []
    for name, kept in registry.objects.items():
        if isinstance(kept, UncomparedState):
            found += kept.owners()
        else:
            found.append((name, kept))
    found += registry.evaluating
    function: Any = registry.function
    if type(function) is functools.partial or getattr(function, "__defaults__", None):
        found.append(("the function", function))

    stack: list[FrameType] = []
    for frame, _ in traceback.walk_stack(caller()):
        if frame.f_globals.get("__name__") == "runpy":  # which has started the script
            break
        if is_adapted(frame):  # An editable install puts a library among the user's files.
            continue
        if frame in frames or is_user_file(frame.f_code.co_filename):
            stack.insert(0, frame)
    for frame in stack:
        found.append((os.path.basename(frame.f_code.co_filename), frame.f_globals))
        if frame.f_locals is not frame.f_globals:
            found.append((f"{frame.f_code.co_name}()", frame))

    roots = {}
    for name, value in found:
        while name in roots:
            name += "'"
        roots[name] = value
    return roots


def frames_of_threads() -> list[FrameType]:
    """Returns the calls of the script's own code that other threads are in."""
    others = (top for top in sys._current_frames().values() if top.f_globals is not globals())
    frames = (frame for top in others for frame, _ in traceback.walk_stack(top))
    return [frame for frame in frames if is_user_file(frame.f_code.co_filename)]


def runs_in_threads() -> bool:
    """Whether another thread is in the script's own code, and so may change its variables."""
    return bool(frames_of_threads())


def listed(names: Iterable[str]) -> str:
    """Returns the first few names for a message."""
    names = list(dict.fromkeys(names))
    text = ", ".join(f"`{name}`" for name in names[:_NAMES_SHOWN])
    if len(names) > _NAMES_SHOWN:
        text += f" and {len(names) - _NAMES_SHOWN} more"
    return text
