"""Finds, reads and assigns the script's variables.

A *variable* is a local or global of the script's running functions, or a member of a *holder* that
those lead to: an object, class, function or module of the script's own, or a dict with names as
keys. A library's object is entered only to find holders, such as a Trainer's callbacks.
"""

from __future__ import annotations

import argparse
import contextlib
import enum
import inspect
import os
import sys
import traceback
from types import FrameType, FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any

from teson.common.own_code import is_user_file, write_back_locals

Path = tuple[Any, ...]  # a running function or its file, and then the keys of members
MISSING = ...  # the value of a variable that does not exist
# These run from a checkout, but have whole checkpoints, and much state that belongs to the process.
_FRAMEWORKS = ("megatron", "torchtitan")
_ENTRIES_MAX = 64  # A longer container is one variable, and so is all that it contains.


def is_own(namespace: dict[str, Any]) -> bool:
    """Whether these globals are those of one of the script's modules."""
    name = getattr(namespace.get("__spec__"), "name", "")
    return is_user_file(namespace.get("__file__")) and name.partition(".")[0] not in _FRAMEWORKS


def has_own_class(value: object) -> bool:
    module = sys.modules.get(type(value).__module__)
    return type(value) in (argparse.Namespace, SimpleNamespace) or is_own(_dict_of(module))


def name_of(path: Path) -> str:
    """Returns the variable's name for a message."""
    return f"`{'.'.join(map(str, path[1:]))}` in {path[0]}"


class Variables:
    """The variables at one moment. It keeps their values alive, so do not store it."""

    def __init__(self) -> None:
        stack = [frame for frame, _ in traceback.walk_stack(sys._getframe())]
        self.frames: dict[FrameType, str] = {}  # outermost first, with the root of their locals
        roots: dict[str, Any] = {}
        for frame in (each for each in reversed(stack) if is_own(each.f_globals)):
            scopes: dict[str, Any] = {os.path.basename(frame.f_code.co_filename): frame.f_globals}
            if frame.f_code.co_flags & inspect.CO_OPTIMIZED:
                scopes[frame.f_code.co_qualname] = frame
            for name, scope in scopes.items():
                while roots.setdefault(name, scope) is not scope:
                    name += "'"
            self.frames[frame] = name
        self._cells = {name for frame in self.frames for name in frame.f_code.co_cellvars}
        self._members: dict[Path, dict[Any, Any]] = {(): roots}

    def get(self, path: Path) -> Any:
        return self.members(path[:-1]).get(path[-1], MISSING)

    def members(self, path: Path) -> dict[Any, Any]:
        if path not in self._members:
            found = _members_of(holder := self.get(path))
            on_stack = self._cells if type(holder) is FunctionType else ()
            self._members[path] = {
                key: value
                for key, value in list(found.items())
                if type(key) is int or (type(key) is str and not key.startswith("__"))
                if key not in on_stack
            }
        return self._members[path]

    def assign(self, path: Path, value: object) -> None:
        holder = self.get(path[:-1])
        key = path[-1]
        if isinstance(holder, FrameType):
            holder.f_locals[key] = value
            write_back_locals(holder)
        elif isinstance(holder, FunctionType) and key in holder.__code__.co_freevars:
            _cells_of(holder)[key].cell_contents = value
        elif isinstance(holder, dict) and value is MISSING:
            del holder[key]
        elif isinstance(holder, dict):
            holder[key] = value
        elif isinstance(holder, type):
            setattr(holder, key, value)
        else:
            object.__setattr__(holder, key, value)
        self.members(path[:-1])[key] = value

    def find_holders(self, ignored: set[Path]) -> dict[Path, type]:
        """Returns each holder's shortest path and its class."""
        import torch

        closed = torch.Tensor, torch.optim.Optimizer, torch.optim.lr_scheduler.LRScheduler
        holders: dict[Path, type] = {}
        seen: set[int] = set()
        pending: list[Path] = [(root,) for root in self.members(())]
        for path in pending:  # The list grows.
            value = self.get(path)
            cls = type(value)
            identity = id(vars(value) if cls is ModuleType else value)
            if identity in seen or path in ignored or issubclass(cls, closed):
                continue
            if len(path) == 1 or _is_own_object(value):
                holders[path] = cls
            elif issubclass(cls, type | ModuleType | FunctionType):
                continue
            elif issubclass(cls, dict | list | tuple) and not 0 < len(value) <= _ENTRIES_MAX:
                continue
            elif issubclass(cls, dict) and path[:-1] in holders and path[-1] != "_modules":
                if all(type(key) is str for key in value):
                    holders[path] = cls
            seen.add(identity)
            pending += ((*path, key) for key in self.members(path))
        return holders


def _is_own_object(value: Any) -> bool:
    cls = type(value)
    if cls is FunctionType:
        return is_own(value.__globals__)
    if issubclass(cls, type):
        return is_own(_dict_of(sys.modules.get(value.__module__)))
    if cls in (dict, ModuleType):
        return is_own(value if cls is dict else vars(value))
    # An enum or a subclass of a container, such as a named tuple, is a plain value.
    return has_own_class(value) and not issubclass(cls, (list, tuple, dict, set, enum.Enum))


def _members_of(holder: Any) -> dict[Any, Any]:
    cls = type(holder)  # `isinstance` would make a lazy proxy load its target.
    if cls is FrameType:
        found = dict(own := holder.f_locals)
        if type(own) is dict:  # Before Python 3.13, this copy would keep tensors alive.
            own.clear()
        return found
    if issubclass(cls, dict):
        return dict(dict.items(holder))
    if issubclass(cls, list | tuple):
        return dict(enumerate(holder))
    if cls is MethodType:
        return {"self": holder.__self__}
    found = dict(vars(holder) if issubclass(cls, type) else _dict_of(holder))
    if cls is FunctionType:
        found["<globals>"] = holder.__globals__
        for name, cell in _cells_of(holder).items():
            with contextlib.suppress(ValueError):  # The cell is empty.
                found[name] = cell.cell_contents
    elif has_own_class(holder):
        slots = (name for base in cls.__mro__ for name in getattr(base, "__slots__", ()))
        found |= {name: getattr(holder, name, MISSING) for name in slots}
    return found


def _dict_of(value: object) -> dict[str, Any]:
    return object.__getattribute__(value, "__dict__") if type(value).__dictoffset__ else {}


def _cells_of(function: FunctionType) -> dict[str, Any]:
    return dict(zip(function.__code__.co_freevars, function.__closure__ or ()))
