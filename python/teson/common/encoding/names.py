"""The names of classes in the data that codec.py encodes."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import TypeVar

# A proc imports the main script under this name, so the code under a `__main__` guard does not run.
# multiprocessing uses the same name, so an actor's DataLoader workers find the script's classes.
MAIN_IN_PROC = "__mp_main__"

_stored_names: dict[type, str] = {}
_stored_classes: dict[str, type] = {}
C = TypeVar("C", bound=type)


def stored_as(name: str) -> Callable[[C], C]:
    """Gives a class a fixed name in stored values, so that the class can be moved or renamed."""

    def register(cls: C) -> C:
        _stored_names[cls], _stored_classes[name] = name, cls
        return cls

    return register


def name_of(cls: type) -> str:
    if "<locals>" in cls.__qualname__:
        raise TypeError(
            f"other processes cannot import {cls.__qualname__}; define it at a module's top level"
        )
    module = "__main__" if cls.__module__ == MAIN_IN_PROC else cls.__module__
    return _stored_names.get(cls) or f"{module}:{cls.__qualname__}"


def find_class(name: str) -> type:
    if name in _stored_classes:
        return _stored_classes[name]
    module, _, path = name.partition(":")
    if module not in sys.modules:
        raise ImportError(f"the receiver of a {path} must import {module} first")
    found: object = sys.modules[module]
    for part in path.split("."):
        # Unlike getattr, this runs no lazy imports.
        found = getattr(found, "__dict__", {}).get(part)
    if not isinstance(found, type):
        raise ImportError(
            f"module {module} has no class {path}; define it at the top level of a file, "
            'outside `if __name__ == "__main__":`'
        )
    return found
