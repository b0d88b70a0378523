"""Saves the environment variables that the script's own code sets once its first loop has begun.

A restart restores the flag that says "this is set", and so must restore the variable too.
"""

from __future__ import annotations

import functools
import os

from teson.common.own_code import is_scripts_call
from teson.launch.compat import PYTHON, Original

Variables = dict[str, str | None]  # A removed variable has None.
_names: set[str] = set()


@functools.cache
def watch() -> None:
    """Notes the names from now on."""

    def change(original: Original, name: bytes, *value: bytes) -> None:
        original(name, *value)
        if is_scripts_call():
            _names.add(os.fsdecode(name))

    PYTHON.wrap("os:putenv")(change)
    PYTHON.wrap("os:unsetenv")(change)


def changed() -> Variables:
    return {name: os.environ.get(name) for name in sorted(_names)}


def restore(saved: Variables) -> None:
    _names.update(saved)
    for name, value in saved.items():
        if value is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = value
