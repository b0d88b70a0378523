"""Reads the `for` statement around job.steps(), for what its body does to the variables."""

from __future__ import annotations

import ast
import linecache
from collections.abc import Iterator, Sequence
from types import FrameType
from typing import NamedTuple

from teson.launch import Refusal

_COUNTING = ("enumerate", "zip", "islice")
_MUTATING = ("append", "extend", "add", "update", "setdefault")


class LoopSource(NamedTuple):
    """The variables around a loop, by what its body does with them."""

    temporaries: frozenset[str] = frozenset()  # It always assigns them first.
    results: frozenset[str] = frozenset()  # The code after the loop reads them.
    unrelated: frozenset[str] = frozenset()  # Only the code after the loop has them at all.


def read_loop(frame: FrameType, place: str) -> LoopSource:
    """Analyses the loop that `frame` is about to enter. Raises Refusal if it counts outside."""
    try:
        tree = ast.parse("".join(linecache.getlines(frame.f_code.co_filename)))
    except SyntaxError:  # The file has changed.
        return LoopSource()

    def is_here(node: ast.AST) -> bool:
        return getattr(node, "lineno", 0) <= frame.f_lineno <= getattr(node, "end_lineno", 0)

    here = list(filter(is_here, ast.walk(tree)))
    for node in here:
        if _called(node) in _COUNTING and any(_called(each) == "steps" for each in ast.walk(node)):
            raise Refusal(
                f"{_called(node)}() at {place} would count from 0 again after a restart; put it "
                "inside, as in job.steps(enumerate(loader))"
            )
    scope = [tree, *(node for node in here if isinstance(node, ast.FunctionDef))][-1]
    # As in `bar = tqdm(job.steps(loader))`, and then `for batch in bar`.
    names = {ast.unparse(node.targets[0]) for node in here if isinstance(node, ast.Assign)}
    for loop in ast.walk(scope):
        if isinstance(loop, ast.For) and (is_here(loop.iter) or ast.unparse(loop.iter) in names):
            return _analyse(loop, scope, tree)
    return LoopSource()


def _analyse(loop: ast.For, scope: ast.AST, tree: ast.AST) -> LoopSource:
    body = [loop.target, *loop.body]
    uses = [use for node in body for use in uses_of(node)]
    stored = {name for name, stores in uses if stores}
    functions = {n.name: _free_names(n) for n in ast.walk(tree) if isinstance(n, ast.FunctionDef)}
    changed = set(stored)
    for node in ast.walk(loop):
        is_store = isinstance(node, ast.Subscript) and isinstance(node.ctx, ast.Store)
        if is_store or getattr(node, "attr", None) in _MUTATING:
            changed.add(ast.unparse(node).replace("[", ".").partition(".")[0])
    names = {node for node in ast.walk(scope) if isinstance(node, ast.Name)}
    after = {node for node in names if node.lineno > (loop.end_lineno or 0)}
    later = {node.id for node in after}
    earlier = {node.id for node in names - after}
    return LoopSource(
        frozenset(stored - set(_read_first(body, set(), functions))),
        frozenset(changed & later),
        frozenset(later.difference(earlier, *functions.values())),
    )


def _read_first(
    block: Sequence[ast.AST], assigned: set[str], functions: dict[str, set[str]]
) -> Iterator[str]:
    """Yields the names that some path reads before they are `assigned`, also in `functions`."""
    for node in block:
        if isinstance(node, ast.If):
            yield from _read_first([node.test], assigned, functions)
            branches = set(assigned), set(assigned)
            yield from _read_first(node.body, branches[0], functions)
            yield from _read_first(node.orelse, branches[1], functions)
            assigned |= branches[0] & branches[1]
        elif isinstance(node, (ast.For, ast.While, ast.With, ast.Try)):
            yield from _read_first(list(ast.iter_child_nodes(node)), assigned, functions)
        else:
            for name, stores in uses_of(node):
                assigned.update([name] * stores)
                yield from {name, *functions.get(name, ())} - assigned


def _free_names(function: ast.FunctionDef) -> set[str]:
    uses = [use for node in function.body for use in uses_of(node)]
    own = {node.arg for node in ast.walk(function.args) if isinstance(node, ast.arg)}
    return {name for name, _ in uses} - own - {name for name, stores in uses if stores}


def _called(node: ast.AST) -> str | None:
    function = node.func if isinstance(node, ast.Call) else None
    return getattr(function, "id", None) or getattr(function, "attr", None)


def uses_of(node: ast.AST) -> Iterator[tuple[str, bool]]:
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
    uses = [use for child in children for use in uses_of(child)]
    is_scope = hasattr(node, "generators")  # A comprehension's variables are its own.
    yield from (use for use in uses if not is_scope or (use[0], True) not in uses)
