"""Sums what several items have added to a variable, each starting from its `old` value."""

from __future__ import annotations

import contextlib
import functools
from typing import Any

from .holders import MISSING, Appended


def _add(old: Any, total: Any, new: Any) -> Any:
    """Adds to `total` what an item has added to `old`. Lists grow, and dicts are summed by key."""
    if isinstance(new, dict):
        before = old if isinstance(old, dict) else {}
        total = total.copy()
        for key, item in new.items():
            total[key] = _add(before.get(key), total[key], item) if key in total else item
        return total
    if old is MISSING or old is None:
        return total + new
    return total + (new[len(old) :] if isinstance(old, list) else new - old)


def add_up(old: Any, values: list[Any]) -> Any:
    """Returns the last of the items' `values` if they cannot be added."""
    if all(type(each) is Appended for each in values):
        return Appended([element for each in values for element in each.tail])
    values = [old + each.tail if type(each) is Appended else each for each in values]
    with contextlib.suppress(TypeError, ValueError, RuntimeError):
        return functools.reduce(functools.partial(_add, old), values)
    return values[-1]
