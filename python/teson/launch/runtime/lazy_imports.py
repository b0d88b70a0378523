"""Carries out the script's `lazy import` statements of its own modules before a loop begins.

A module that appeared within the loop would have no first state to compare with, and a restarted
worker would lack the module. Libraries stay lazy, since they hold none of the script's state.
"""

from __future__ import annotations

import sys
import types
from collections.abc import Iterator
from contextlib import suppress
from importlib.util import find_spec
from typing import Any

from teson.common.own_code import is_user_file

_LAZY_IMPORT = getattr(types, "LazyImportType", None)  # Python 3.15 has added it.


def import_own_modules() -> None:
    """Also follows the lazy imports of the modules that it imports."""
    tried: set[tuple[str, str]] = set()
    while pending := set(_lazy_variables()) - tried:
        tried |= pending
        for module, name in sorted(pending):
            # The script gets the same error if it ever uses the name.
            with suppress(Exception):
                variables = vars(sys.modules[module])
                if _is_own(variables[name]):
                    variables[name] = variables[name].resolve()


def _lazy_variables() -> Iterator[tuple[str, str]]:
    """Yields the module and the name of each of the script's lazy imports."""
    for name, module in list(sys.modules.items()) if _LAZY_IMPORT else ():
        if type(module) is types.ModuleType and is_user_file(vars(module).get("__file__")):
            variables = list(vars(module).items())
            yield from ((name, key) for key, value in variables if type(value) is _LAZY_IMPORT)


def _is_own(lazy: Any) -> bool:
    """Only its text, such as `<lazy_import 'data.loaders'>`, tells what `lazy` would import."""
    spec = find_spec(repr(lazy).split("'")[1].partition(".")[0])
    if spec is None:
        return False
    places = [spec.origin] if spec.has_location else spec.submodule_search_locations or ()
    return any(map(is_user_file, places))
