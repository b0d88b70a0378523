"""Finds a script's variables, and what can be reached from them."""

from __future__ import annotations

import argparse
import collections
import contextlib
import ctypes
import dis
import functools
import itertools
import sys
import traceback
import types
from collections.abc import Iterable, Iterator
from typing import Any, Callable, NamedTuple

from teson.launch.runtime.call_site import is_user_file

ATOMS = (type(None), bool, int, float, str, bytes)
_ELEMENTS_MAX = 16  # that are visited in one container


class Variable(NamedTuple):
    """A place that holds a value: `owner[key]`, a frame's local, or the cell of a closure."""

    path: str  # as the user would write it
    value: Any  # when it was found
    owner: Any = None  # For an element of a tuple, that tuple's Variable; None: it is fixed.
    key: Any = None

    def read(self) -> Any:
        """Returns what the place holds now, or None."""
        with contextlib.suppress(LookupError, TypeError, ValueError):
            if isinstance(self.owner, types.CellType):
                return self.owner.cell_contents
            if isinstance(self.owner, types.FrameType):
                return self.owner.f_locals[self.key]
            if isinstance(self.owner, Variable):
                return self.owner.read()[self.key]
            return self.value if self.owner is None else self.owner[self.key]

    def assign(self, value: Any) -> None:
        """Rebinds the place."""
        if isinstance(self.owner, types.CellType):
            self.owner.cell_contents = value
        elif isinstance(self.owner, types.FrameType):
            self.owner.f_locals[self.key] = value
            if sys.version_info < (3, 13):  # whose f_locals is a copy
                ctypes.pythonapi.PyFrame_LocalsToFast(ctypes.py_object(self.owner), 0)
        elif isinstance(self.owner, Variable):
            items = self.owner.read()
            self.owner.assign((*items[: self.key], value, *items[self.key + 1 :]))
        elif self.owner is not None:
            self.owner[self.key] = value


def is_user_class(cls: type) -> bool:
    """Whether the script, or one of its own modules, defines the class."""
    module = getattr(sys.modules.get(cls.__module__), "__dict__", {})
    return is_user_file(module.get("__file__"))


def is_user_object(value: object) -> bool:
    """Whether it is a namespace, or an instance of one of the script's own classes."""
    return type(value) in (types.SimpleNamespace, argparse.Namespace) or is_user_class(type(value))


def frame_variables(frame: types.FrameType) -> list[Variable]:
    """Returns the locals and globals of a frame, and then those of the script's calling frames."""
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

    It enters containers, objects for which `opens` is true, and the script's own code."""
    roots = list(roots)
    excluded = set(excluded)
    entered = set()
    known = {(each.key, id(each.value)) for each in roots}
    pending = collections.deque(roots)
    while pending and (limit := limit - 1) >= 0:
        variable = pending.popleft()
        path, value = variable[:2]
        if type(value) in ATOMS:
            yield variable
        elif id(value) not in excluded:
            yield variable
            if id(value) not in entered:
                entered.add(id(value))
                pending += _members(variable, opens)
                if enters_code:
                    pending += (
                        v for v in _referents(path, value) if (v.key, id(v.value)) not in known
                    )


def uses_of(value: Any, limit: int) -> tuple[set[int], set[str]]:
    """Returns the ids of what a generator or an object of the script's may use when it runs, and
    the names in its code."""
    roots = [Variable("", value)]
    for each in [v.value for v in walk(roots, limit)]:
        if type(each) is types.GeneratorType and each.gi_frame:
            roots += (Variable("", each.gi_frame.f_globals.get(n)) for n in each.gi_code.co_names)
        elif is_user_object(each):
            roots += (Variable("", getattr(type(each), n, None)) for n in ("__iter__", "__next__"))
    found = [v.value for v in walk(roots, limit)]
    codes = [x.gi_code for x in found if type(x) is types.GeneratorType]
    codes += [x.__code__ for x in found if type(x) is types.FunctionType]
    reads = (op for code in codes if is_user_file(code.co_filename) for op in dis.Bytecode(code))
    names = {op.argval for op in reads if op.opname == "LOAD_GLOBAL"}
    return set(map(id, found)), names.union(*(code.co_freevars for code in codes))


def _members(variable: Variable, opens: Callable[[Any], bool]) -> Iterator[Variable]:
    """Yields the first entries of a container, or the attributes of an object that `opens`."""
    path, value = variable[:2]
    # isinstance would ask a lazy proxy for its class, and so wake it.
    if issubclass(type(value), dict):
        for key, item in list(itertools.islice(dict.items(value), 4 * _ELEMENTS_MAX)):
            if type(key) in ATOMS:
                yield Variable(f"{path}[{key!r}]", item, value, key)
    elif type(value) in (list, tuple):
        owner = value if type(value) is list else None if variable.owner is None else variable
        for key, item in enumerate(value[:_ELEMENTS_MAX]):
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
            yield Variable(f"{path}.{name}", Variable("", None, cell).read(), cell, name)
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


def _named(path: str, values: Any, owner: Any) -> list[Variable]:
    pairs = (pair for pair in list(values.items()) if not str(pair[0]).startswith(("__", "_teson")))
    return [Variable(f"{path}.{name}", value, owner, name) for name, value in pairs]
