"""Gives all workers what a callback has changed under `if state.is_world_process_zero`.

Events such as `on_step_end` run on every worker, but such a *guard* is true only on the leader. The
other workers need any setting that the leader changes under the guard, and the next leader needs
the callback's counters and histories.
"""

from __future__ import annotations

import contextlib
from collections.abc import Hashable, Iterator

from transformers.trainer_callback import TrainerCallback

from teson.launch import current
from teson.launch.state.census import (
    Census,
    Values,
    assign_all,
    differences_in,
    runs_in_threads,
    script_roots,
)
from teson.launch.state.holders import MISSING, WHOLE, Elements, Holder, Path
from teson.launch.state.packing import Packed, Packer, Unpacker
from teson.launch.state.values import leaves_of
from teson.launch.step.independence.absent import variable_of
from teson.launch.step.rounds import is_power_of_two

_SENT_BYTES_MAX = 64 << 20  # in one event, as for `job.once`
_COMPARED_ENTRIES_MAX = 1 << 14  # Longer containers are read in events 1, 2, 4 and so on.
_UNSENT = ("unsent",)  # This marker takes the place of a packed value that is not sent.
_NOWHERE = (None,), None  # an address that no census has

Address = tuple[Path, Hashable]  # a holder's path, and a key in that holder
# A change has the path of its variable if the script's code may need the change.
Change = tuple[Address, Packed, Path | None]


class GuardedState:
    """Tracks a callback's changes from an event's first guard to the event's end."""

    def __init__(self) -> None:
        # `_census` exists only during an event, since a script may pickle its trainer.
        self._census: Census
        self._is_watching = False
        self._events = 0  # the number of events that have had a guard
        # `_objects` has the values that a guard made and that cannot be sent, such as open files.
        self._objects: set[Address] = set()

    @contextlib.contextmanager
    def event(self) -> Iterator[None]:
        """Surrounds an event, and the round in which the leader then sends its changes."""
        runner = current.runner()
        self._census = runner.script.surroundings.census
        self._is_watching = False
        with contextlib.ExitStack() as stack:
            if not self._census.holders:  # The loop over steps has not begun, or is over.
                self._census = Census(script_roots(runner.registry).copy, runner.registry)
                stack.callback(self._census.close)
            yield
        del self._census

    def on_guard(self) -> None:
        """Records the state at an event's first guard, after which the workers may diverge."""
        if self._is_watching:
            return
        self._is_watching = True
        self._events += 1
        if self._census.holders:  # An update would make the callback's frame a root.
            self._census.accept(self._changed(), is_power_of_two(self._events))
        else:
            self._census.update()

    def _changed(self) -> list[Holder]:
        if is_power_of_two(self._events):
            return self._census.changed(is_thorough=True)
        changed = self._census.changed(is_thorough=False)
        return list(dict.fromkeys(changed + self._census.changed_inside(_COMPARED_ENTRIES_MAX)))

    def offer(self) -> tuple[list[Change], list[Address]] | tuple[()]:
        """On the leader, returns the arguments for the other workers' `take`, or () if none."""
        if not self._is_watching:
            return ()
        packer = Packer(self._census, _SENT_BYTES_MAX)
        values = differences_in(self._changed())
        changes = [self._pack(packer, *place, new) for place, new in values.items()]
        # A flag may say that the leader has set up an object, which the next leader must do too.
        if packer.objects:
            changes = [each for each in changes if type(each[1]) is not bool]
        return (changes, sorted(self._objects, key=repr)) if changes else ()

    def _pack(self, packer: Packer, holder: Holder, key: Hashable, value: object) -> Change:
        address = holder.path(), key
        variable = variable_of(holder, key)
        own_variable = variable if holder.is_scripts_own() else None
        if leaves_of(address):  # No other worker can follow a path with objects as keys.
            return _NOWHERE, _UNSENT, own_variable
        # A thread may use this container as a queue, and would then do its work on every worker.
        if not holder.has_attributes and holder.owner().is_namespace and runs_in_threads():
            return address, _UNSENT, own_variable
        place = holder, key
        packer.add(place, value)
        if place in packer.objects:
            self._objects.add(address)
        is_harmless = packer.objects.get(place)
        return address, packer.packed.get(place, _UNSENT), None if is_harmless else variable

    def take(self, changes: list[Change], objects: list[Address]) -> None:
        """Applies the leader's changes that this worker lacks, or records that they are missing.

        `objects` are the leader's values that cannot be sent. If this worker lacks such an object,
        related changes are not applied either, since they may claim that the object exists."""
        # A worker that has met no guard has only an older record, or no record from which to tell
        # its own changes.
        has_record = bool(self._census.holders)
        if not has_record:
            self._census.update()
        own = differences_in(self._changed())
        own_variables = {variable_of(*place) for place in own}
        incomplete = set(self._scopes_without(objects))
        unpacker = Unpacker(self._census)
        values: Values = {}
        for (path, key), packed, variable in changes:
            holder = None
            with contextlib.suppress(KeyError):
                holder = self._census.find(path)
                # A number may change under the guard, and again after it.
                if (holder, key) in own and not (type(packed) is float and not incomplete):
                    continue
                if packed != _UNSENT and has_record and _may_take(holder, key, incomplete):
                    values[holder, key] = unpacker.entry(holder, packed)
                    continue
            if variable and (holder or variable not in own_variables):
                current.runner().script.surroundings.absent.add(variable)
        assign_all(values)
        self._census.accept(list(dict.fromkeys(holder for holder, _ in values)))

    def _scopes_without(self, objects: list[Address]) -> Iterator[Holder | None]:
        for path, key in objects:
            with contextlib.suppress(KeyError):
                holder = self._census.find(path)
                present = holder.differences().get(key, holder.get(key))
                if present is None or present is MISSING:
                    yield holder.scope()


def _may_take(holder: Holder, key: Hashable, incomplete: set[Holder | None]) -> bool:
    if type(holder) is Elements and key != WHOLE and holder.get(key) is MISSING:
        return False  # This worker's list is shorter.
    # Any callback may use a value that lies outside all callbacks.
    return holder.scope() not in incomplete if _is_in_callback(holder) else not incomplete


def _is_in_callback(holder: Holder) -> bool:
    owners = (holder, *(parent for parent, _ in holder.lineage()))
    return any(isinstance(each.value, TrainerCallback) for each in owners)
