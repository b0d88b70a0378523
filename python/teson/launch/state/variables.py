"""Finds a script's variables, and the objects that can be reached from the variables."""

from __future__ import annotations

import argparse
import collections
import dis
import functools
import itertools
import sys
import traceback
import types
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

from teson.common.encoding.codec import FROZEN_DICTS
from teson.common.own_code import is_user_file, write_back_locals

ATOMS = (type(None), bool, int, float, str, bytes)
_ELEMENTS_MAX = 16  # `walk` visits this many elements of a list, and four times as many of a dict.


class Variable(NamedTuple):
    """A place that holds a value: `owner[key]`, a frame's local, or the cell of a closure."""

    path: str  # the name as the user would write it
    value: Any  # the value at the time when the variable was found
    # The owner of a tuple's element is the tuple's Variable. A Variable without an owner cannot be
    # assigned.
    owner: Any = None
    key: Any = None

    def read(self) -> Any:
        """Returns what the place holds now, or None."""
        _, value, owner, key = self
        try:  # This runs hundreds of times for each batch, where `suppress` would be slow.
            if type(owner) is types.CellType:
                return owner.cell_contents
            if type(owner) is types.FrameType:
                return owner.f_locals[key]
            if type(owner) is Variable:
                return owner.read()[key]
            return value if owner is None else owner[key]
        except (LookupError, TypeError, ValueError):
            return None

    def assign(self, value: object) -> None:
        """Rebinds the place."""
        if isinstance(self.owner, types.CellType):
            self.owner.cell_contents = value
        elif isinstance(self.owner, types.FrameType):
            self.owner.f_locals[self.key] = value
            write_back_locals(self.owner)
        elif isinstance(self.owner, Variable):
            items = self.owner.read()
            self.owner.assign((*items[: self.key], value, *items[self.key + 1 :]))
        elif self.owner is not None:
            self.owner[self.key] = value


def module_variable(module: str, name: str) -> Any:
    """Returns a global variable of a module that is imported already, or None."""
    return getattr(sys.modules.get(module), "__dict__", {}).get(name)


def is_user_class(cls: type) -> bool:
    """Whether the script, or one of its own modules, defines the class."""
    return is_user_file(module_variable(cls.__module__, "__file__"))


def is_user_object(value: object) -> bool:
    """Whether `value` is a namespace, or an instance of one of the script's own classes."""
    return type(value) in (types.SimpleNamespace, argparse.Namespace) or is_user_class(type(value))


def frame_variables(frame: types.FrameType) -> list[Variable]:
    """Returns the locals and globals of `frame`, followed by those of the script's callers."""
    found: dict[str, Variable] = {}
    for each, _ in traceback.walk_stack(frame):
        if each is frame or is_user_file(each.f_code.co_filename):
            for owner, values in ((each, each.f_locals), (each.f_globals, each.f_globals)):
                for name, value in list(values.items()):
                    if not name.startswith("__"):
                        found.setdefault(name, Variable(name, value, owner, name))
    return list(found.values())


def walk(
    roots: Iterable[Variable],
    limit: int,
    opens: Callable[[Any], bool] = is_user_object,
    excluded: Iterable[int] = (),
    enters_code: bool = True,
) -> Iterator[Variable]:
    """Yields up to `limit` variables, breadth first, except for objects with `excluded` ids.

    The walk enters containers and the objects for which `opens` is true. With `enters_code`, the
    walk also enters the script's own functions, generators and modules."""
    roots = list(roots)
    excluded = set(excluded)
    entered = set()
    # A function's globals are often roots too, and need no second path.
    known = {(each.key, id(each.value)) for each in roots}
    pending = collections.deque(roots)
    while pending and limit > 0:
        limit -= 1
        variable = pending.popleft()
        value = variable.value
        if type(value) in ATOMS:
            yield variable
            continue
        if id(value) in excluded:
            continue
        yield variable

        if id(value) not in entered:
            entered.add(id(value))
            pending += _members(variable, opens)
            if enters_code:
                referents = _referents(variable.path, value)
                pending += (each for each in referents if (each.key, id(each.value)) not in known)


def uses_of(value: object, limit: int) -> tuple[set[int], set[str]]:
    """Returns what a generator or one of the script's iterables may use while running.

    The result has the ids of the reachable objects, and the names of the global and enclosing
    variables that the reachable code reads."""
    # `walk` follows neither a generator's globals nor an object's methods, so both become roots.
    roots = [Variable("", value)]
    for each in [v.value for v in walk(roots, limit)]:
        if type(each) is types.GeneratorType and each.gi_frame:
            names = each.gi_code.co_names
            roots += (Variable("", each.gi_frame.f_globals.get(name)) for name in names)
        elif is_user_object(each):
            roots += (Variable("", getattr(type(each), n, None)) for n in ("__iter__", "__next__"))
    found = [v.value for v in walk(roots, limit)]

    codes = [x.gi_code for x in found if type(x) is types.GeneratorType]
    codes += [x.__code__ for x in found if type(x) is types.FunctionType]
    reads = (op for code in codes if is_user_file(code.co_filename) for op in dis.Bytecode(code))
    global_names = {op.argval for op in reads if op.opname == "LOAD_GLOBAL"}
    free_names = {name for code in codes for name in code.co_freevars}
    return set(map(id, found)), global_names | free_names


def _members(variable: Variable, opens: Callable[[Any], bool]) -> Iterator[Variable]:
    """Yields the first entries of a container, or the attributes of an object that `opens`."""
    path, value = variable[:2]
    # `isinstance` would ask a lazy proxy for its class, which would load the proxy's target.
    if issubclass(type(value), dict):
        for key, item in list(itertools.islice(dict.items(value), 4 * _ELEMENTS_MAX)):
            if type(key) in ATOMS:
                yield Variable(f"{path}[{key!r}]", item, value, key)
    elif type(value) in FROZEN_DICTS:
        yield from (x._replace(owner=None) for x in _members(Variable(path, dict(value)), opens))
    elif type(value) in (list, tuple):
        owner: object = None
        if type(value) is list:
            owner = value
        elif variable.owner is not None:
            owner = variable
        for key, item in enumerate(value[:_ELEMENTS_MAX]):
            # A list of one number is a common way to write a mutable counter.
            if len(value) == 1 or type(item) not in ATOMS:
                yield Variable(f"{path}[{key}]", item, owner, key)
    elif type(value).__dictoffset__ and not issubclass(type(value), (type, types.ModuleType)):
        if opens(value):
            yield from _named(path, vars(value), vars(value))


def _referents(path: str, value: Any) -> Iterator[Variable]:
    """Yields what the script's own code refers to: closures, globals and bound arguments."""
    cls = type(value)
    if cls is types.FunctionType and is_user_file(value.__code__.co_filename):
        for name, cell in zip(value.__code__.co_freevars, value.__closure__ or ()):
            contents = Variable("", None, owner=cell).read()  # The cell may be empty.
            yield Variable(f"{path}.{name}", contents, cell, name)
        used = {n: value.__globals__[n] for n in value.__code__.co_names if n in value.__globals__}
        yield from _named(path, used, value.__globals__)
        yield from _named(path, vars(value), vars(value))
        yield Variable(f"{path}.__defaults__", value.__defaults__)
    elif cls is types.ModuleType and is_user_file(vars(value).get("__file__")):
        yield from _named(path, vars(value), vars(value))
    elif cls is types.GeneratorType and value.gi_frame and is_user_file(value.gi_code.co_filename):
        yield from _named(path, value.gi_frame.f_locals, None)
    elif cls is types.MethodType:
        yield Variable(f"{path}.__self__", value.__self__)
    elif cls is functools.partial:
        yield Variable(f"{path}.args", (value.func, value.keywords, *value.args))


def _named(path: str, values: dict[str, object], owner: object) -> list[Variable]:
    """Returns a Variable for each of the `values`, except for Python's and Tesón's own."""
    return [
        Variable(f"{path}.{name}", value, owner, name)
        for name, value in list(values.items())
        if not str(name).startswith(("__", "_teson"))
    ]
