"""Calls a function as soon as a module has been imported."""

from __future__ import annotations

import gc
import importlib.abc
import importlib.util
import sys
from collections.abc import Callable
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

# At the default, garbage collection takes a seventh of the time to import torch and transformers.
_IMPORT_GC_THRESHOLD = 200_000


def collect_garbage_rarely() -> Callable[[], None]:
    """Returns a function that restores the thresholds, unless the script has set its own."""
    before = gc.get_threshold()
    gc.set_threshold(_IMPORT_GC_THRESHOLD)

    def restore() -> None:
        if gc.get_threshold()[0] == _IMPORT_GC_THRESHOLD:
            gc.set_threshold(*before)

    return restore


class AfterImport(importlib.abc.MetaPathFinder):
    """Calls each hook with the module of its name, as soon as that has been imported."""

    def __init__(self, hooks: dict[str, Callable[[Any], None]]) -> None:
        self._hooks = {name: hook for name, hook in hooks.items() if name not in sys.modules}
        self._finding: set[str] = set()
        sys.meta_path.insert(0, self)
        for name in hooks.keys() - self._hooks.keys():
            hooks[name](sys.modules[name])

    def find_spec(self, name: str, *_: Any, **__: Any) -> ModuleSpec | None:
        if name not in self._hooks or name in self._finding:
            return None
        self._finding.add(name)
        try:
            spec: Any = importlib.util.find_spec(name)
        finally:
            self._finding.remove(name)
        if spec is None:
            return None
        execute = spec.loader.exec_module

        def execute_and_adapt(module: ModuleType) -> None:
            restore = collect_garbage_rarely()
            try:
                execute(module)
            finally:
                restore()
            self._hooks.pop(name, lambda _: None)(module)

        spec.loader.exec_module = execute_and_adapt
        return spec  # type: ignore[no-any-return]
