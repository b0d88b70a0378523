"""Reads the `for` statement around job.steps() for counters that a restart would reset."""

from __future__ import annotations

import ast
import linecache
import sys
from collections.abc import Iterator
from types import FrameType

from teson.launch import Refusal

_COUNTING = ("enumerate", "zip", "islice")


def check_loop(frame: FrameType, place: str) -> None:
    try:
        tree = ast.parse("".join(linecache.getlines(frame.f_code.co_filename)))
    except SyntaxError:  # The file has changed.
        return
    for node in ast.walk(tree):
        part = node.iter if isinstance(node, ast.For) else node
        if not isinstance(part, ast.expr) or not part.lineno <= frame.f_lineno <= (
            part.end_lineno or 0
        ):
            continue
        if _called(node) in _COUNTING and any(_called(each) == "steps" for each in ast.walk(node)):
            raise Refusal(
                f"{_called(node)}() at {place} would count from 0 again after a restart; put it "
                "inside, as in job.steps(enumerate(loader))"
            )
        if isinstance(node, ast.For) and (names := _carried(node)):
            print(
                f"teson: the loop at {place} carries {', '.join(names)} from one iteration to the "
                "next, which a restart would lose. That is fine for a clock. If the results depend "
                "on it, use a dict and pass it to job.keep()",
                file=sys.stderr,
            )


def _called(node: ast.AST) -> str | None:
    function = node.func if isinstance(node, ast.Call) else None
    return getattr(function, "id", None) or getattr(function, "attr", None)


def _carried(loop: ast.For) -> list[str]:
    """The variables that its body reads before it assigns them."""
    uses = [use for node in (loop.target, *loop.body) for use in _uses(node)]
    first_is_store = dict(reversed(uses))
    return sorted({name for name, stores in uses if stores and not first_is_store[name]})


def _uses(node: ast.AST) -> Iterator[tuple[str, bool]]:
    """Each name and whether it is assigned, in the order of execution."""
    children = list(ast.iter_child_nodes(node))
    if isinstance(node, ast.Name):
        yield node.id, not isinstance(node.ctx, ast.Load)
    elif isinstance(node, ast.AugAssign) and isinstance(node.target, ast.Name):
        yield node.target.id, False
    elif isinstance(node, (ast.Assign, ast.AnnAssign, ast.NamedExpr)):
        children.reverse()
    if isinstance(node, (ast.FunctionDef, ast.Lambda)):
        return
    uses = [use for child in children for use in _uses(child)]
    is_scope = hasattr(node, "generators")  # A comprehension's variables are its own.
    yield from (use for use in uses if not is_scope or (use[0], True) not in uses)
