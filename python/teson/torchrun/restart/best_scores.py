"""Finds the variables in which a script tracks its best score, and restores them.

Many checkpoints lack that score. A restart would then take its first validation for the best one,
and overwrite a better model. Such a variable is known by its use, as in `if loss < best: best =
loss` or `best = max(best, accuracy)`. The counters that such an `if` sets, as for early stopping,
go with the score.
"""

from __future__ import annotations

import ast
import functools
import types
from collections.abc import Iterable, Iterator
from typing import Any

from teson.common.own_code import syntax_of, write_back_locals
from teson.torchrun.restart import variables

Scores = dict[str, tuple[float | None, float]]  # each variable's first and present value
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
            if value is not None and value != first:
                scores[key] = first, value
        return scores if any(isinstance(value, float) for _, value in scores.values()) else {}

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
                write_back_locals(frame)


def _variables() -> Iterator[tuple[str, Any, str, types.FrameType]]:
    """Yields each score's key, the mapping that holds it, its name there, and the frame."""
    for frame, own in variables.of_script():
        names = _tracked_in(frame.f_code.co_filename)
        holders = [("", own, names)]
        for variable, value in list(own.items()):
            cls: type = type(value)
            if cls is dict:
                holders.append((variable, value, names))
            elif (more := _tracked_by(cls)) is not None:
                holders.append((variable, getattr(value, "__dict__", {}), names | more))
        for variable, holder, wanted in holders:
            for name in wanted:
                if name in holder and isinstance(holder[name], int | float | None):
                    yield f"{frame.f_code.co_name} {variable} {name}", holder, name, frame


@functools.lru_cache(maxsize=1024)
def _tracked_by(cls: type) -> frozenset[str] | None:
    """Returns None for a library's class."""
    file = variables.source_of(cls)
    return None if file is None else _tracked_in(file)


@functools.cache
def _tracked_in(file: str) -> frozenset[str]:
    """Returns the names of variables, attributes and keys that hold a running best."""
    nodes = list(ast.walk(syntax_of(file)))
    tests = (x for x in nodes if isinstance(x, ast.Compare) and isinstance(x.ops[0], _ORDERINGS))
    compared = [_parts(test) for test in tests]
    targets = set()
    for target, value in _assignments(nodes):
        pair = {ast.unparse(target), ast.unparse(value)}
        is_extreme = isinstance(value, ast.Call) and ast.unparse(value.func) in ("min", "max")
        if any(pair <= each for each in compared) or (is_extreme and pair <= _parts(value)):
            targets.add(target)
    for branch in (x for x in nodes if isinstance(x, ast.If)):
        own = [*branch.body, *branch.orelse]
        if not targets.isdisjoint(target for target, _ in _assignments(own)):
            targets.update(
                x for x, y in _assignments(own) if isinstance(y, ast.Constant | ast.Name)
            )
    keys = (each.slice if isinstance(each, ast.Subscript) else each for each in targets)
    names = (getattr(x, "id", None) or getattr(x, "attr", getattr(x, "value", "")) for x in keys)
    return frozenset(name for name in names if isinstance(name, str))


def _assignments(nodes: Iterable[ast.AST]) -> Iterator[tuple[ast.expr, ast.expr]]:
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
