"""Tells which changes another thread of the script may have made while an item was running."""

from __future__ import annotations

import ast
import dis
import functools
import threading
import time
from collections.abc import Hashable, Iterator
from contextlib import suppress
from types import CodeType, FunctionType

from teson.common.own_code import is_user_file, nodes_in, syntax_of
from teson.launch.state.census import Census, frames_of_threads
from teson.launch.state.holders import Cursor, Holder

_CHANGING = {  # the methods that change a container, besides a tensor's, which end in "_"
    *"append appendleft extend extendleft insert add update setdefault subtract fill".split(),
    *"pop popleft popitem remove discard clear sort reverse rotate move_to_end".split(),
}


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


@functools.cache
def _changes_in(file: str) -> list[tuple[int, str]]:
    """Returns each line and name by which a file changes a value. ".x" assigns the attribute x."""
    found: list[tuple[int, str]] = []
    changed: ast.expr | None
    for node in nodes_in(syntax_of(file), ast.Attribute, ast.Subscript, ast.AugAssign):
        if isinstance(node, ast.AugAssign):
            changed = node.target
        elif isinstance(node, ast.Attribute) and not isinstance(node.ctx, ast.Load):
            found.append((node.lineno, f".{node.attr}"))
            continue
        elif isinstance(node, ast.Attribute):
            changed = node.value if node.attr in _CHANGING or node.attr.endswith("_") else None
        else:
            changed = None if isinstance(node.ctx, ast.Load) else node.value
        while isinstance(changed, ast.Subscript):
            changed = changed.value
        if name := getattr(changed, "id", getattr(changed, "attr", "")):
            found.append((node.lineno, name))
    return found


@functools.cache
def _called_in(file: str) -> set[str]:
    calls = nodes_in(syntax_of(file), ast.Call)
    return {getattr(each.func, "attr", "") for each in calls} | {"__init__"}


def _with_inner(code: CodeType) -> Iterator[CodeType]:
    yield code
    for each in code.co_consts:
        if type(each) is CodeType:
            yield from _with_inner(each)


class ThreadReach:
    """The objects that the script's threads can reach, and the variables that they assign."""

    def __init__(self, census: Census, seen: dict[CodeType, dict[str, int]]) -> None:
        """`seen` is filled by `note_threads`."""
        codes = set(seen)
        self._census = census
        self._seen = seen
        holders = (census.holders.get(number) for each in seen.values() for number in each.values())
        pending = [each.value for each in holders if each]
        namespaces = [each for each in census.holders.values() if each.is_namespace]
        self._objects: set[Holder] = set()
        self._assigned: set[str] = set()
        self._used: set[str] = set()
        done: set[CodeType] = set()
        while codes:
            for used, assigned in map(_variables_in, codes):
                self._assigned |= assigned
                self._used |= used
                pending += (each.get(name) for each in namespaces for name in used)
            done |= codes
            found = census.inside(*pending) - self._objects
            self._objects |= found
            pending = []
            functions = (each.value for each in found if type(each.value) is FunctionType)
            codes = {x.__code__ for x in functions if is_user_file(x.__code__.co_filename)} - done
        self._codes = done

    @functools.cached_property
    def _changes(self) -> tuple[set[str], set[str]]:
        """The names by which the threads change values, and those by which the other code does."""
        files = {each.co_filename for each in self._codes}
        # A thread may run any function that it reaches, except a method that only others call.
        left = set[str]().union(*map(_called_in, files))
        running = set(self._seen)
        while True:
            left.difference_update(*(x.co_names for code in running for x in _with_inner(code)))
            more = {each for each in self._codes if each.co_name not in left} - running
            if not more:
                break
            running |= more
        inner = (each for code in running for each in _with_inner(code))
        lines = {(each.co_filename, line) for each in inner for *_, line in each.co_lines()}
        own, others = set[str](), set[str]()
        for file in files:
            for line, name in _changes_in(file):
                (own if (file, line) in lines else others).add(name)
        return own, others

    def may_change(self, holder: Holder, key: Hashable) -> bool:
        """False for a place within reach that the source shows only the other code to change."""
        if holder.is_namespace or key == "cell_contents" or type(holder) is Cursor:
            return True
        names = {f".{key}"} if holder.has_attributes else set(self._names_of(holder))
        own, others = self._changes
        return not (holder.is_scripts_own() and names.isdisjoint(own) and names & others)

    def _names_of(self, container: Holder) -> Iterator[str]:
        """Yields the variables and attributes that hold the container, or one that encloses it."""
        for variables in self._seen.values():
            yield from (name for name, number in variables.items() if number == id(container.value))
        for referrer in container.parent, *map(self._census.holders.get, container.referrers):
            if referrer and referrer.has_attributes:
                keys = (key for key, each in referrer.members().items() if each is container.value)
                yield from (str(referrer.key if x == "cell_contents" else x) for x in keys)
        if container.parent and not container.parent.has_attributes:
            yield from self._names_of(container.parent)

    def has(self, holder: Holder, key: Hashable) -> bool:
        if holder.is_namespace:
            return key in self._assigned
        if key == "cell_contents":
            return holder.key in self._assigned
        return type(holder) is Cursor or holder in self._objects

    def can_read(self, holder: Holder, key: Hashable) -> bool:
        name = holder.key if key == "cell_contents" else key
        is_variable = holder.is_namespace or key == "cell_contents"
        return (is_variable and name in self._used) or self.has(holder, key)


def thread_clocks() -> dict[int, int]:
    """Returns the CPU time of each other thread. Equal results prove that none has run."""
    clocks = {}
    for thread in threading.enumerate():
        if (number := thread.native_id) and thread is not threading.current_thread():
            # This is Linux's clock for a thread. `pthread_getcpuclockid` crashes if it has ended.
            with suppress(OSError):
                clocks[number] = time.clock_gettime_ns(~number << 3 | 6)
    return clocks


def note_threads(seen: dict[CodeType, dict[str, int]]) -> None:
    """Adds the script's functions that other threads are in, with the ids of their variables."""
    for frame in frames_of_threads():
        seen[frame.f_code] = {name: id(value) for name, value in list(frame.f_locals.items())}
