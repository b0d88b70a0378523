"""Defines rules that merge the changes which several items make to one value.

Each item, such as a microbatch, starts from the same `old` value. No rule is assumed for a
variable: step/side_effects.py finds the rules that give the result of a single process.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import math
from collections.abc import Callable, Sequence
from typing import Any

import numpy
import torch

from .holders import MISSING, Appended
from .values import digest

_ARRAYS = (torch.Tensor, numpy.ndarray, numpy.generic)
_ROUNDINGS = 64  # A sum of differences may differ from a running sum by this many epsilons.
_TOLERANCE_MAX = 0.02


def _choose(condition: object, first: Any, second: Any) -> Any:
    """Works like `where`, for tensors, arrays and scalars."""
    if isinstance(condition, torch.Tensor):
        return torch.where(condition, first, second)
    if isinstance(condition, numpy.ndarray):
        return numpy.where(condition, first, second)
    return first if condition else second


def _add(old: Any, merged: Any, new: Any) -> Any:
    """Adds to `merged` what an item has added to `old`. Lists grow, and dicts are summed by key."""
    if isinstance(new, dict):
        before = old if isinstance(old, dict) else {}
        total = merged.copy()
        for key, item in new.items():
            if key in merged:
                total[key] = _add(before.get(key), merged[key], item)
            else:
                total[key] = item
        return total
    if old is MISSING or old is None:
        return merged + new
    added = new[len(old) :] if isinstance(old, list) else new - old
    return merged + added


# A rule takes the old value, the result so far, and the next item's value. Checkpoints store the
# rules' names.
RULES: dict[str, Callable[[Any, Any, Any], Any]] = {
    "last item": lambda old, merged, new: new,
    "last change": lambda old, merged, new: new,
    "sum": _add,
    "by element": lambda old, merged, new: _choose(new != old, new, merged),
    "maximum": lambda old, merged, new: _choose(new > merged, new, merged),
    "minimum": lambda old, merged, new: _choose(new < merged, new, merged),
    # The rule "largest" suits a RoPE table that grows.
    "largest": lambda old, merged, new: max(merged, new, key=torch.numel),
}


def predictions(rules: Sequence[str], old: Any, by_item: list[Any]) -> dict[str, Any]:
    """Returns the merged value under each of the `rules` that can handle these types.

    `by_item` has the value that each item has left, which is `old` itself if the item changed
    nothing."""
    if any(type(each) is Appended for each in by_item):
        return _list_predictions(rules, old, by_item)
    changed = [each for each in by_item if each is not old] or [old]
    found = {}
    for name in rules:
        values = by_item if name == "last item" else changed
        with (
            contextlib.suppress(AttributeError, TypeError, ValueError, RuntimeError),
            torch.no_grad(),
        ):
            found[name] = functools.reduce(functools.partial(RULES[name], old), values)
    return found


def _list_predictions(rules: Sequence[str], old: list[Any], by_item: list[Any]) -> dict[str, Any]:
    """If all items have only appended, the rules see only the tails, and the list is not copied."""
    if not all(each is old or type(each) is Appended for each in by_item):
        return predictions(rules, old, [in_full(old, each) for each in by_item])
    empty: list[Any] = []
    tails = [empty if each is old else each.tail for each in by_item]
    found = predictions([name for name in rules if name != "sum"], empty, tails)
    found["sum"] = list(itertools.chain.from_iterable(tails))  # `_add` would take quadratic time.
    return {name: Appended(found[name]) for name in rules if name in found}


def in_full(old: Any, value: Any) -> Any:
    """Returns the list for which an Appended stands, and any other value as it is."""
    return old + value.tail if type(value) is Appended else value


def are_close(left: Any, right: Any) -> bool:
    """Whether two values are equal, up to the rounding errors of sums."""
    if left is right or type(left) is not type(right):
        return left is right
    if isinstance(left, float):
        return math.isclose(left, right) or repr(left) == repr(right)
    if isinstance(left, _ARRAYS):
        left = torch.as_tensor(left).detach()
        right = torch.as_tensor(right).detach()
        is_alike = (left.shape, left.dtype) == (right.shape, right.dtype)
        if not (is_alike and left.is_floating_point() and left.numel()):
            return digest(left) == digest(right)
        tolerance = min(_ROUNDINGS * torch.finfo(left.dtype).eps, _TOLERANCE_MAX)
        # An element near zero may be a sum of large terms, so the largest element sets the scale.
        scale = float(right.nan_to_num(0, 0, 0).abs().max())
        return torch.allclose(left, right, rtol=0, atol=tolerance * scale, equal_nan=True)
    if isinstance(left, (list, tuple)):
        return len(left) == len(right) and all(map(are_close, left, right))
    if isinstance(left, dict):
        return are_close(list(left.items()), list(right.items()))
    if hasattr(left, "__dict__"):
        return digest(vars(left)) == digest(vars(right))
    return left == right if isinstance(left, set) else digest(left) == digest(right)
