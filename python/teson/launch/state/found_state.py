"""Saves and restores the state that a script has not passed to `job.keep`.

*Found state* is every value that the census (census.py) has seen change, and that no kept object
holds. Plain data is saved. A value that a restarted worker recomputes gets only a *stamp*, a quick
digest against which the recomputed value is checked. Any other value is reported as lost, unless a
restarted worker creates its own, as with a logger.
"""

from __future__ import annotations

import collections
import contextlib
import dataclasses
import os
from collections.abc import Hashable, Iterable, Iterator
from types import FunctionType, MethodType, ModuleType
from typing import Any

import numpy
import torch

from teson.common.encoding.codec import FROZEN_DICTS
from teson.launch import Refusal
from teson.launch.runtime import environment, lazy_imports

from .between_loops import BetweenLoops
from .bulk import checksum_of_entry
from .census import HOLDERS_MAX, Census, Place
from .holders import (
    HOOK_TABLES,
    MEMBERS_MAX,
    MISSING,
    ORDER,
    WHOLE,
    Array,
    Attributes,
    Change,
    Cursor,
    Elements,
    Holder,
    Path,
    RandomGenerator,
    Table,
)
from .packing import Packed, Packer, Unpacker
from .registry import GENERATORS, StateRegistry, UncomparedState, saves_no_attributes, state_of
from .secrets import may_be_secret
from .stamps import NUMERIC, backward_hooks, stamp_of
from .values import digest, is_data, leaves_of, memory_of
from .variables import ATOMS, is_user_object

_SAVED_BYTES_MAX = 256 << 20
_TABLES = (dict, *FROZEN_DICTS)
_CONTAINERS = (*_TABLES, list, tuple, set, collections.deque, torch.Tensor, numpy.ndarray)

# An entry has a name for messages, a holder's path, a key in the holder, and the value or stamp.
Entry = tuple[str, Path, Hashable, Packed]


@dataclasses.dataclass
class Found:
    """The found state in one checkpoint."""

    values: list[Entry]
    stamps: list[Entry]  # the stamps of values that a restarted worker recomputes
    lost: list[str]  # the names of the changed values that cannot be saved
    process: int  # the pid of the worker that saved the state
    hooks: dict[Path, list[str]] = dataclasses.field(default_factory=dict)  # names, by hook table
    # These values may hold a server's token, or its expiry time. A restart fetches its own.
    private: list[str] = dataclasses.field(default_factory=list)
    variables: environment.Variables = dataclasses.field(default_factory=dict)


class FoundState:
    """Tracks found state through the script's loops, and saves and loads that state."""

    def __init__(self, census: Census, registry: StateRegistry) -> None:
        self._census = census
        self._registry = registry
        self.bytes_max = _SAVED_BYTES_MAX
        self._in_graph: set[int] = set()  # the ids of kept objects that launch/graph saves
        # The census is closed between outermost loops. The next two fields carry the changes from
        # one loop to the next.
        self._earlier_changes: dict[Path, dict[Hashable, Change]] = {}
        self._between_loops = BetweenLoops(census, registry)
        # `_rebuilt` has, for each inner loop, the places assigned before the loop's latest start.
        self._rebuilt: dict[str, list[Place]] = {}
        # `_checksums` has those of the `_unwatched_parts` at the start of the outermost loop.
        self._checksums: dict[Holder, dict[Hashable, int | None]] = {}

    def enter_outermost_loop(self) -> None:
        """Takes the census, and marks what has changed since the script's first loop."""
        lazy_imports.import_own_modules()
        environment.watch()
        self._census.update()
        for kept in self._registry.of_type(UncomparedState).values():
            kept.enter_loop()
        holders = self._census.holders.values()
        self._checksums = {each: sums for each in holders if (sums := self._checksums_in(each))}
        self._between_loops.mark_changes()
        for path, changes in self._earlier_changes.items():
            with contextlib.suppress(KeyError):
                self._census.find(path).changes |= changes

    def enter_inner_loop(self, loop: str) -> None:
        """Marks the variables that were assigned since the top of the enclosing loop as rebuilt.

        A restarted worker repeats those assignments. A changed number is still saved, since the
        number may build on iterations that the worker skips. Data that only an earlier iteration
        has assigned is saved too. A new object is not saved, since the worker may create its own
        object on first use."""
        for holder, key in self._rebuilt.pop(loop, ()):
            is_temporary = holder.is_namespace and key in self._census.temporaries
            is_new_object = type(holder.children.get(key)) in (Attributes, Cursor, Holder)
            if holder.changes.get(key) == Change.REBUILT and not (is_temporary or is_new_object):
                holder.changes[key] = Change.STATE

        known = set(self._census.find(()).children.values())
        places = self._census.update(is_thorough=False)
        variables = self._census.variables()
        places += ((holder, key) for holder, key, _ in variables if holder not in known)
        for holder, key in places:
            is_number = type(holder.get(key)) in NUMERIC and key in holder.changes
            if holder.has_attributes and not is_number:
                holder.changes[key] = Change.REBUILT
                if holder in known or not holder.is_namespace:  # A call's frame is new each time.
                    self._rebuilt.setdefault(loop, []).append((holder, key))

    def leave_outermost_loop(self) -> None:
        """Carries this loop's changes over to later checkpoints, since a restart skips the loop."""
        self.mark_changes_inside()
        self._checksums.clear()
        self._rebuilt.clear()
        self._earlier_changes = collections.defaultdict(dict)
        for _, path, key, _ in self.save().values:
            if key == WHOLE:
                self._earlier_changes[path] |= self._census.find(path).changes
            else:
                self._earlier_changes[path][key] = Change.STATE

    def save(self) -> Found:
        """Returns the changes up to the census's last update.

        Raises Refusal if a parameter changes that is neither kept nor small enough to save."""
        self._mark_saved_whole()
        packer = self._new_packer()
        packer.packs_functions = True
        found = Found(values=[], stamps=[], lost=[], process=os.getpid())
        # `advanced` names changed iterators and native objects, which cast no doubt on a flag.
        advanced: list[str] = []
        for holder, key, value in self._unkept_changes():
            name = holder.name(key)
            if holder.changes.get(key) == Change.REBUILT:
                is_own = holder.is_namespace or is_user_object(holder.value)
                if is_own and not leaves_of(holder.path()):  # An object as a key cannot be sent.
                    found.stamps.append((name, holder.path(), key, stamp_of(value, self._registry)))
                continue
            place = holder, key
            packer.add(place, value)
            if place in packer.too_large and holder.parent and holder.parent.key == "_parameters":
                raise Refusal(
                    f"`{name}` changes from step to step, but a restart would lose it; pass "
                    "its module to job.keep(), or make that an attribute of the Trainer"
                )
            if place in packer.credentials:
                found.private.append(name)
            elif place not in packer.packed and not packer.objects.get(place):
                (advanced if type(holder) is Cursor else found.lost).append(name)
            elif type(value) is ModuleType and self._has_changed_inside(value):
                found.lost.append(name)  # A restarted worker would import the module afresh.

        for holder, key in self._flags_of_hooks(packer):
            packer.add((holder, key), holder.get(key))
        for name, text in environment.changed().items():
            if text and may_be_secret(text):
                found.private.append(f"os.environ[{name!r}]")
            else:
                found.variables[name] = text

        # The census does not watch a gradient scaler, since that would make the host wait.
        for _, key, value in self._census.variables():
            is_scaler = issubclass(type(value), torch.amp.GradScaler) and value.is_enabled()
            if is_scaler and id(value) not in self._registry.parts():
                found.lost.append(str(key))

        # Whether a value is safe to restore depends on which other values were lost.
        with_objects = {holder for holder, _ in packer.objects}
        has_hooks = bool(backward_hooks(self._registry))  # The census does not see these.
        for (holder, key), value in packer.packed.items():
            entry = holder.name(key), holder.path(), key
            # A flag may say that this process has set up something that is not saved.
            is_doubtful = (
                found.lost
                or found.private
                or holder in with_objects
                or (holder.is_namespace and has_hooks)
            )
            if holder.scope() in packer.private:
                # If a token's expiry time were restored, the script would not fetch a new token.
                found.private.append(holder.name(key))
            elif type(value) is bool and is_doubtful:
                found.stamps.append((*entry, stamp_of(value, self._registry)))
            else:
                found.values.append((*entry, value))
                if holder.key in HOOK_TABLES:
                    found.hooks[holder.path()] = _hook_names(holder)
        found.lost += advanced
        return found

    def _has_changed_inside(self, module: ModuleType) -> bool:
        return any(each.changes and not each.is_original() for each in self._census.inside(module))

    def _flags_of_hooks(self, packer: Packer) -> Iterator[Place]:
        """Yields the changed flags of the modules whose new hooks are all saved.

        The registry leaves such a flag out, so that the script would register its hook again."""
        saved: set[Holder] = set()
        unsaved: set[Holder] = set()
        for table in self._census.holders.values():
            for key in table.changes if table.key in HOOK_TABLES else ():
                if callable(table.get(key)):
                    owners = saved if (table, key) in packer.packed else unsaved
                    owners.update(holder for holder, _ in table.lineage())
        for holder in saved - unsaved:
            if isinstance(holder.value, torch.nn.Module):
                yield from (
                    (holder, key) for key in holder.changes if type(holder.get(key)) is bool
                )

    def _new_packer(self) -> Packer:
        return Packer(self._census, self.bytes_max, Holder.is_original)

    def _new_unpacker(self, found: Found, inside: set[Holder] | None) -> Unpacker:
        return Unpacker(self._census)

    def _assign(self, holder: Holder, key: Hashable, value: object) -> None:
        if id(value) in self._census.holders or not _is_equal(holder, key, value):
            holder.assign(key, value)

    def _mark_saved_whole(self) -> None:
        for kept in self._registry.of_type(UncomparedState).values():
            if inside := kept.saved_whole():
                for number, holder in self._census.holders.items():
                    holder.is_saved_whole = number in inside

    def _unkept_changes(self) -> Iterator[tuple[Holder, Hashable, Any]]:
        """Yields the holder, key and value of each change that the registry does not save."""
        kept = self.kept_objects()
        modules = set(map(id, self._registry.modules()))
        for holder in self._census.holders.values():
            # An object that a restarted worker lacks is saved as part of the entry that holds it.
            if not holder.changes or holder.is_saved_whole or not holder.is_original():
                continue
            if memory_of(holder.value) in kept:
                continue
            is_whole = type(holder) is Elements and WHOLE in holder.changes
            keys = [WHOLE] if is_whole else holder.changes
            for key in keys:
                value = holder.value if type(holder) in (Array, Cursor) else holder.get(key)
                if key == "step" and _is_method_of_optimizer(holder.value, value):
                    continue  # Under fp16, Accelerate puts that method back after each update.
                is_kept = memory_of(value) in kept and not holder.is_namespace
                if id(holder.value) in modules:  # The registry saves a module's numeric attributes.
                    is_activation = getattr(value, "grad_fn", None) is not None
                    is_kept |= is_activation or type(value) in (bool, int, float)
                if holder.changes[key] != Change.UNUSED and not (is_kept and is_data(value)):
                    yield holder, key, value

    def kept_objects(self) -> set[object]:
        """Returns the `memory_of` each object that the registry puts into a checkpoint."""
        found: set[object] = set(map(memory_of, self._registry.tensors()))
        uncompared = self._registry.of_type(UncomparedState).values()
        pending = [state_of(each) for each in uncompared if not each.saved_whole()]
        for number in self._registry.parts(only_saved=True):
            holder = self._census.holders.get(number)
            if holder and saves_no_attributes(holder.value):
                holder.changes.pop("state", None)
                holder.changes.pop("param_groups", None)
                pending.append(holder.get("param_groups"))
            elif holder and number not in self._in_graph:
                found.add(number)  # The object's `state_dict` is assumed to be complete.
                pending += holder.members().values()

        # The containers within a saved object are saved with it.
        for value in pending:
            is_part = dataclasses.is_dataclass(type(value)) or isinstance(value, _CONTAINERS)
            if not is_part or memory_of(value) in found or id(value) in self._in_graph:
                continue
            found.add(memory_of(value))
            if holder := self._census.holders.get(id(value)):
                pending += holder.members().values()
            elif isinstance(value, _TABLES):
                pending += value.values()
            elif isinstance(value, (list, tuple)):
                pending += value
        return found

    def load(self, found: Found, within: object = None) -> list[str]:
        """Restores the values, and returns the names of the values that are lost or differ.

        If `within` is given, only the values inside that object are restored, except for random
        number generators."""
        # The load of the kept state changed these places.
        for holder, key in self._census.update():
            # An entry filled in place stays marked, since the entry may leave the kept state later.
            if holder.has_attributes or key in holder.children:
                holder.changes.pop(key)
        inside = self._census.inside(within)
        unpacker = self._new_unpacker(found, None if within is None else inside)
        failed = list(found.lost)
        environment.restore(found.variables)

        # All values are unpacked before any is assigned, since a value may be an object's path.
        values = []
        for name, path, key, packed in found.values:
            try:
                holder = self._census.find(path)
                if within is not None and (holder not in inside or type(holder) is RandomGenerator):
                    continue
                if (packed, holder.get(key)) == (found.process, os.getpid()):
                    continue  # transformers' collators store the pid for which they were seeded.
                values.append((name, holder, key, unpacker.entry(holder, packed)))
            except KeyError:
                failed.append(name)

        # The script may have registered the same hooks again, and holds their new handles. Such a
        # hook table is left alone.
        tables = {holder for _, holder, _, _ in values if holder.path() in found.hooks}
        complete = {each for each in tables if _hook_names(each) == found.hooks[each.path()]}
        for _, holder, _, value in values:
            if holder in complete and callable(value):
                if _code_of(value) not in map(_code_of, holder.recorded.values()):
                    complete.remove(holder)
        values = [each for each in values if each[1] not in complete]

        values.sort(key=lambda each: each[2] == ORDER)  # A dict needs all its entries first.
        for name, holder, key, value in values:
            try:
                self._assign(holder, key, value)
            except Exception:
                failed.append(name)  # An edited script may have another type at this place.

        # The restored values belong in this worker's own checkpoints too.
        self._census.update()
        for _, holder, key, _ in values:
            holder.changes[key] = Change.STATE
        for name, path, key, expected in found.stamps:
            with contextlib.suppress(KeyError):
                value = self._census.find(path).get(key)
                if value is not MISSING and stamp_of(value, self._registry) != expected:
                    failed.append(name)
        return failed

    def _unwatched_parts(self, holder: Holder) -> Iterable[tuple[Hashable, object]]:
        """Returns the entries, by key, of a container that is too long for the census to walk."""
        if holder.size() <= MEMBERS_MAX or isinstance(holder.value, set):
            return ()
        if type(holder) is Array:
            return [(WHOLE, holder.value.tolist())]
        is_list = type(holder) is Elements
        return enumerate(holder.value) if is_list else (holder.recorded or holder.value).items()

    def _checksums_in(self, holder: Holder) -> dict[Hashable, int | None]:
        parts = (each for each in self._unwatched_parts(holder) if type(each[1]) not in ATOMS)
        watched = self._census.holders
        return {k: checksum_of_entry(x, watched) for k, x in parts if k not in holder.children}

    def mark_changes_inside(self) -> list[str]:
        """Marks the changes that only checksums show. Names the containers that may have more."""
        self._mark_saved_whole()
        # If the census is full, its last holder shows where the walk has stopped.
        doubtful = list(self._census.holders.values())[HOLDERS_MAX - 1 :]
        for holder, first in self._checksums.items():
            if holder.parent and not holder.is_saved_whole and WHOLE not in holder.changes:
                now = self._checksums_in(holder)
                changed = (key for key, old in first.items() if now.get(key, old) != old)
                holder.changes.update(dict.fromkeys(changed, Change.STATE))
                if None in first.values():
                    doubtful.append(holder)
        return [each.name() for each in doubtful]


def _is_method_of_optimizer(optimizer: object, value: Any) -> bool:
    is_method = type(value) is MethodType and value.__self__ is optimizer
    return is_method and issubclass(type(optimizer), torch.optim.Optimizer)


def _code_of(hook: Any) -> object:
    """A function without a closure stands for any other with the same code and defaults."""
    if type(hook) is FunctionType and not hook.__closure__:
        return hook.__code__, digest(hook.__defaults__)
    return hook


def _hook_names(table: Holder) -> list[str]:
    return [getattr(each, "__qualname__", "") for each in table.recorded.values()]


def _is_equal(holder: Holder, key: Hashable, value: object) -> bool:
    """Whether an entry equals `value` already.

    An equal entry is not replaced, since a running generator may refer to the present object."""
    present = holder.get(key)
    if not isinstance(holder, Table) or type(present) is not type(value):
        return False
    if type(value) in GENERATORS:
        return digest(state_of(present)) == digest(state_of(value))
    is_comparable = is_data(value) and set not in map(type, leaves_of(value))
    return is_comparable and digest(present) == digest(value)
