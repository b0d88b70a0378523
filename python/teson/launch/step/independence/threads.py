"""Tells which changes another thread of the script may have made while an item was running."""

from __future__ import annotations

import dis
import functools
from collections.abc import Hashable
from types import CodeType, FunctionType

from teson.common.own_code import is_user_file
from teson.launch.state.census import Census, frames_of_threads
from teson.launch.state.holders import Cursor, Holder


@functools.cache
def _variables_in(code: CodeType) -> tuple[frozenset[str], frozenset[str]]:
    """Returns the global and enclosing variables that the code uses, and those that it assigns."""
    used: set[str] = set()
    assigned: set[str] = set()
    for each in dis.get_instructions(code):
        if type(each.argval) is CodeType:
            inner = _variables_in(each.argval)
            used |= inner[0]
            assigned |= inner[1]
        elif each.opname.endswith(("_GLOBAL", "_DEREF")):
            (used if each.opname.startswith("LOAD") else assigned).add(each.argval)
    return frozenset(used), frozenset(assigned)


class ThreadReach:
    """The objects that the script's threads can reach, and the variables that they assign."""

    def __init__(self, census: Census, seen: dict[CodeType, set[int]]) -> None:
        """`seen` is filled by `note_threads`."""
        codes = set(seen)
        holders = (census.holders.get(number) for numbers in seen.values() for number in numbers)
        pending = [each.value for each in holders if each]
        namespaces = [each for each in census.holders.values() if each.is_namespace]
        self._objects: set[Holder] = set()
        self._assigned: set[str] = set()
        done: set[CodeType] = set()
        while codes:
            for used, assigned in map(_variables_in, codes):
                self._assigned |= assigned
                pending += (each.get(name) for each in namespaces for name in used)
            done |= codes
            found = census.inside(*pending) - self._objects
            self._objects |= found
            pending = []
            functions = (each.value for each in found if type(each.value) is FunctionType)
            codes = {x.__code__ for x in functions if is_user_file(x.__code__.co_filename)} - done

    def has(self, holder: Holder, key: Hashable) -> bool:
        if holder.is_namespace:
            return key in self._assigned
        if key == "cell_contents":
            return holder.key in self._assigned
        return type(holder) is Cursor or holder in self._objects


def note_threads(seen: dict[CodeType, set[int]]) -> None:
    """Adds the script's functions that other threads are in, with the ids of their variables."""
    for frame in frames_of_threads():
        seen[frame.f_code] = set(map(id, list(frame.f_locals.values())))
