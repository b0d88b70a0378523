"""Classes travel by name. Every process gets their code from its own file system."""

from __future__ import annotations

import importlib
import importlib.machinery
import sys
import threading
import types
from typing import Callable, TypeVar

# A proc imports the main script under this name, so that its `__main__` guard holds. It is the
# name that multiprocessing uses, so the workers of an actor's DataLoader find its classes too.
_MAIN_IN_PROC = "__mp_main__"

_lock = threading.RLock()
_unloaded_main: tuple[str, str | None] | None = None
_importer: int | None = None
_stored_names: dict[type, str] = {}
_stored_classes: dict[str, type] = {}
C = TypeVar("C", bound=type)


def stored_as(name: str) -> Callable[[C], C]:
    """Gives a class a fixed name in stored values, so that it can be moved and renamed."""

    def register(cls: C) -> C:
        _stored_names[cls], _stored_classes[name] = name, cls
        return cls

    return register


def name_of(cls: type) -> str:
    if "<locals>" in cls.__qualname__:
        raise TypeError(
            f"other processes cannot import {cls.__qualname__}; define it at a module's top level"
        )
    module = "__main__" if cls.__module__ == _MAIN_IN_PROC else cls.__module__
    return _stored_names.get(cls) or f"{module}:{cls.__qualname__}"


def find_class(name: str, may_import: bool = False) -> type:
    if name in _stored_classes:
        return _stored_classes[name]
    module, _, path = name.partition(":")
    if module == "__main__":
        _import_main()
    elif may_import:
        importlib.import_module(module)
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


def use_main(path: str, package: str | None) -> None:
    """Names the main script, which is imported when one of its classes is first needed."""
    global _unloaded_main
    _unloaded_main = path, package


def check_main_guard() -> None:
    if _importer == threading.get_ident():
        raise RuntimeError(
            "every proc imports the main script, which then starts actors again; "
            'put that code under `if __name__ == "__main__":`'
        )


def _import_main() -> None:
    global _importer, _unloaded_main
    with _lock:
        if _unloaded_main is None:
            return
        module = types.ModuleType(_MAIN_IN_PROC)
        path, module.__package__ = _unloaded_main
        module.__file__ = path
        sys.modules["__main__"] = sys.modules[_MAIN_IN_PROC] = module
        loader = importlib.machinery.SourceFileLoader(_MAIN_IN_PROC, path)
        _importer = threading.get_ident()
        try:
            # exec_module would leave a __pycache__ beside the script.
            exec(loader.source_to_code(loader.get_data(path), path), vars(module))
        finally:
            _importer = None
        _unloaded_main = None
