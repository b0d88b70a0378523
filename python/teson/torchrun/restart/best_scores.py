"""Finds the variables in which a script tracks its best score, and restores them.

Many checkpoints lack that score. A restart would then take its first validation for the best one,
and overwrite a better model. Such a variable is known by its use, as in `if loss < best: best =
loss` or `best = max(best, accuracy)`.
"""

from __future__ import annotations

import argparse
import ast
import ctypes
import functools
import inspect
import linecache
import sys
import traceback
import types
from collections.abc import Iterator
from typing import Any

from teson.common.file_events import muted
from teson.common.own_code import is_user_file

Scores = dict[str, tuple[float | None, float]]  # each variable's first and present value
_COPIES_LOCALS = sys.version_info < (3, 13)  # in `f_locals`
_ORDERINGS = (ast.Lt, ast.LtE, ast.Gt, ast.GtE)


class BestScores:
    """Looks at the script's running functions, and at the objects and dicts in their variables."""

    def __init__(self) -> None:
        self.knows_any = False  # whether the restart has the scores from before the failure
        self._first: dict[str, float | None] = {}

    def read(self) -> Scores:
        """Returns the scores that have changed in the training."""
        scores = {}
        for key, holder, name, _ in _variables():
            value = holder[name]
            first = self._first.setdefault(key, value)
            if isinstance(value, float) and value != first:
                scores[key] = first, value
        return scores

    def restore(self, scores: Scores) -> None:
        """Changes only a variable that has its first value, or one from the way to the best."""
        for key, holder, name, frame in _variables() if scores else ():
            if key not in scores:
                continue
            first, best = scores[key]
            self._first[key] = first
            self.knows_any = True
            now = holder[name]
            is_between = None not in (first, now) and (now < best) == (now > first)
            if now == first or is_between:
                holder[name] = best
                if _COPIES_LOCALS:
                    ctypes.pythonapi.PyFrame_LocalsToFast(ctypes.py_object(frame), 0)


def _variables() -> Iterator[tuple[str, Any, str, types.FrameType]]:
    """Yields each score's key, the mapping that holds it, its name there, and the frame."""
    for frame, _ in traceback.walk_stack(sys._getframe()):
        if not is_user_file(frame.f_code.co_filename):
            continue
        names = _tracked_in(frame.f_code.co_filename)
        variables = frame.f_locals
        holders = [("", variables, names)]
        for variable, value in list(variables.items()):
            if type(value) is dict:
                holders.append((variable, value, names))
            elif (own := _tracked_by(type(value))) is not None:
                holders.append((variable, getattr(value, "__dict__", {}), names | own))
        for variable, holder, wanted in holders:
            for name in wanted:
                if name in holder and isinstance(holder[name], int | float | None):
                    yield f"{frame.f_code.co_name} {variable} {name}", holder, name, frame
        if _COPIES_LOCALS and frame.f_code.co_flags & inspect.CO_OPTIMIZED:
            variables.clear()  # The copy would keep the last step's tensors alive.


@functools.lru_cache(maxsize=1024)
def _tracked_by(cls: type) -> frozenset[str] | None:
    """Returns None for a library's class."""
    if cls in (argparse.Namespace, types.SimpleNamespace):
        return frozenset()
    file = getattr(sys.modules.get(cls.__module__), "__file__", "")
    return _tracked_in(file) if file and is_user_file(file) else None


@functools.cache
def _tracked_in(file: str) -> frozenset[str]:
    """Returns the names of variables, attributes and keys that hold a running best."""
    try:
        with muted():
            nodes = list(ast.walk(ast.parse("".join(linecache.getlines(file)))))
    except (SyntaxError, ValueError):  # The file has been edited, or is no source.
        return frozenset()
    tests = (x for x in nodes if isinstance(x, ast.Compare) and isinstance(x.ops[0], _ORDERINGS))
    compared = [_parts(test) for test in tests]
    names = set()
    for target, value in _assignments(nodes):
        pair = {ast.unparse(target), ast.unparse(value)}
        is_extreme = isinstance(value, ast.Call) and ast.unparse(value.func) in ("min", "max")
        if any(pair <= each for each in compared) or (is_extreme and pair <= _parts(value)):
            key = target.slice if isinstance(target, ast.Subscript) else target
            names.add(getattr(key, "id", None) or getattr(key, "attr", getattr(key, "value", "")))
    return frozenset(name for name in names if isinstance(name, str))


def _assignments(nodes: list[ast.AST]) -> Iterator[tuple[ast.expr, ast.expr]]:
    for node in nodes:
        if not isinstance(node, ast.Assign):
            continue
        for target in node.targets:
            if isinstance(target, ast.Tuple) and isinstance(node.value, ast.Tuple):
                yield from zip(target.elts, node.value.elts)
            else:
                yield target, node.value


def _parts(node: ast.AST) -> set[str]:
    return {ast.unparse(each) for each in ast.walk(node) if isinstance(each, ast.expr)}
