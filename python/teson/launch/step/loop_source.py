"""Analyses the source of a `for` loop over job.steps(), to classify the loop's variables."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator, Sequence
from types import FrameType
from typing import Any, NamedTuple

from teson.common.own_code import nodes_in, syntax_of
from teson.launch import Refusal

_COUNTING = ("enumerate", "zip", "islice")
_MUTATING = ("append", "extend", "add", "update", "setdefault")
_NONEMPTY = re.compile(r"range\([1-9]\d*\)")
_FUNCTIONS = (ast.FunctionDef, ast.Lambda)
_JUMPS = (ast.Break, ast.Continue, ast.Raise, ast.Return)


class LoopSource(NamedTuple):
    """The names of the variables around a loop, grouped by how the code uses them."""

    # The loop's body assigns a temporary before reading it.
    temporaries: frozenset[str] = frozenset()
    # A carried variable may be read with an earlier iteration's value, as by a hook or later code.
    carried: frozenset[str] = frozenset()
    # The loop changes a result, and the code after the loop uses that result.
    results: frozenset[str] = frozenset()
    # An unrelated variable occurs only after the loop, and is assigned there before it is read.
    unrelated: frozenset[str] = frozenset()


def read_loop(frame: FrameType, place: str) -> LoopSource:
    """Analyses the loop that `frame` is about to enter. The result is empty without its source.

    Raises Refusal for a count outside the job's loop, as in `enumerate(job.steps(loader))`."""
    tree = syntax_of(frame.f_code.co_filename)

    def is_here(node: ast.AST) -> bool:
        return getattr(node, "lineno", 0) <= frame.f_lineno <= getattr(node, "end_lineno", 0)

    here = list(filter(is_here, ast.walk(tree)))
    for node in here:
        if _called(node) in _COUNTING and any(_called(each) == "steps" for each in ast.walk(node)):
            raise Refusal(
                f"{_called(node)}() at {place} would count from 0 again after a restart; put it "
                "inside, as in job.steps(enumerate(loader))"
            )

    # ast.walk goes from the outside in, so the last function is the innermost.
    scope = [tree, *(node for node in here if isinstance(node, ast.FunctionDef))][-1]
    # As in `bar = tqdm(job.steps(loader))`, and then `for batch in bar`.
    names = {ast.unparse(node.targets[0]) for node in here if isinstance(node, ast.Assign)}
    for loop in nodes_in(scope, ast.For):
        if is_here(loop.iter) or ast.unparse(loop.iter) in names:
            return _analyse(loop, scope, tree)
    return LoopSource()


def _analyse(loop: ast.For, scope: ast.AST, tree: ast.AST) -> LoopSource:
    """Classifies the variables of `loop`, which lies in the `scope` of the module `tree`."""
    body = [loop.target, *loop.body]
    stored = {name for node in body for name, stores in uses_of(node) if stores}
    stored.update(node.name for node in nodes_in(loop, ast.FunctionDef))
    functions: dict[str, set[str]] = {}
    for node in nodes_in(tree, ast.FunctionDef):
        functions.setdefault(node.name, set()).update(_free_names(node))

    # `losses[step] = loss` and `losses.append(loss)` change a variable without assigning it.
    changed = set(stored)
    for node in ast.walk(loop):
        is_store = isinstance(node, ast.Subscript) and isinstance(node.ctx, ast.Store)
        if is_store or getattr(node, "attr", None) in _MUTATING:
            changed.add(ast.unparse(node).replace("[", ".").partition(".")[0])

    names = set(nodes_in(scope, ast.Name))
    after = {node for node in names if node.lineno > (loop.end_lineno or 0)}
    later = {node.id for node in after}
    earlier = {node.id for node in names - after}
    carried = _carried(loop, scope, functions) | _shared(loop, scope)
    return LoopSource(
        temporaries=frozenset(stored - set(_read_first(body, set(), functions, may_skip=False))),
        carried=frozenset(carried),
        results=frozenset(changed & later),
        unrelated=frozenset(later.difference(earlier, carried, *functions.values())),
    )


def _carried(loop: ast.For, scope: ast.AST, functions: dict[str, set[str]]) -> set[str]:
    """Returns the names that may be read before the running iteration has assigned them."""
    assigned: set[str] = set()
    found = set(_read_first([loop.target, *loop.body], assigned, functions, may_skip=True))
    if nodes_in(loop, ast.Break, ast.Continue):
        assigned = set()

    # Follow the code from the loop's end outwards, to the end of its scope.
    inner: ast.AST = loop
    for outer in reversed([node for node in ast.walk(scope) if loop in ast.walk(node)]):
        for field in ("body", "orelse", "handlers", "finalbody"):
            block = getattr(outer, field, [])
            rest = [node for node in block if node.lineno > loop.body[-1].lineno]
            is_certain = inner in block  # An `else` or an `except` may not run.
            known = assigned if is_certain else set(assigned)
            found.update(_read_first(rest, known, functions, may_skip=True))
        if outer is not loop and isinstance(outer, (ast.For, ast.While)):  # its next iteration
            found.update(_read_first([outer], set(assigned), functions, may_skip=True))
        inner = outer
    return found


def _shared(loop: ast.For, scope: ast.AST) -> set[str]:
    """Returns the free variables of functions, such as hooks, that the loop may call indirectly."""
    outside = set(nodes_in(scope, ast.Name)) - set(ast.walk(loop))
    mentioned = {node.id for node in outside}
    pending = []
    for node in ast.iter_child_nodes(scope):
        if not isinstance(node, ast.FunctionDef) or node.decorator_list or node.name in mentioned:
            pending.append(node)

    found = set()
    for node in pending:
        if isinstance(node, _FUNCTIONS):
            found |= _free_names(node)
        elif node is not loop:
            pending += ast.iter_child_nodes(node)
    return found


def _read_first(
    block: Sequence[ast.AST], assigned: set[str], functions: dict[str, set[str]], may_skip: bool
) -> Iterator[str]:
    """Yields the names that some path through `block` reads before it assigns them.

    The block's assignments are added to `assigned`. A mention of one of the `functions` counts as
    reading its free variables. With `may_skip`, a path may skip the body of a loop or a `try`."""
    for node in block:
        if isinstance(node, ast.FunctionDef):
            assigned.add(node.name)
        elif not (paths := _paths_through(node)):
            for name, stores in uses_of(node):
                if stores:
                    assigned.add(name)
                yield from {name, *functions.get(name, ())} - assigned
        elif may_skip or isinstance(node, ast.If):
            ends = []  # what each path has assigned, unless it jumps elsewhere
            for path in paths:
                own = set(assigned)
                yield from _read_first(path, own, functions, may_skip)
                if not path or not isinstance(path[-1], _JUMPS):
                    ends.append(own)
            assigned |= set.intersection(*ends or [assigned])
        else:
            for path in paths:
                yield from _read_first(path, assigned, functions, may_skip)


def _paths_through(node: Any) -> Sequence[Sequence[ast.AST]]:
    """Returns the ways through a compound statement, each as the nodes that run in turn."""
    if isinstance(node, ast.If):
        return [[node.test, *node.body], [node.test, *node.orelse]]
    if isinstance(node, ast.For):
        paths: list[Sequence[ast.AST]] = [[node.iter, node.target, *node.body], node.orelse]
        # A loop over a literal such as `range(2)` runs its whole body, unless the body jumps.
        is_sure = _NONEMPTY.fullmatch(ast.unparse(node.iter)) and not node.orelse
        return paths[:1] if is_sure and not nodes_in(node, *_JUMPS) else paths
    if isinstance(node, ast.While):
        return [[node.test, *node.body], node.orelse]
    if isinstance(node, ast.Try):
        bodies = [node.body + node.orelse, *(handler.body for handler in node.handlers)]
        return [body + node.finalbody for body in bodies]
    if isinstance(node, ast.With):
        is_suppressing = any(_called(each.context_expr) == "suppress" for each in node.items)
        whole = node.items + node.body
        return [whole, []] if is_suppressing else [whole]
    if isinstance(node, ast.Match):
        return [[node.subject], *(list(ast.iter_child_nodes(case)) for case in node.cases)]
    return []


def _free_names(function: ast.FunctionDef | ast.Lambda) -> set[str]:
    """Returns the names that a function reads from the scopes around it."""
    body = function.body if isinstance(function, ast.FunctionDef) else [function.body]
    uses = [use for node in body for use in uses_of(node)]
    parameters = {node.arg for node in nodes_in(function.args, ast.arg)}
    assigned = {name for name, stores in uses if stores}
    in_defaults = {name for name, _ in uses_of(function.args)}
    return ({name for name, _ in uses} - parameters - assigned) | in_defaults


def _called(node: ast.AST) -> str | None:
    """Returns the name of the function or method that `node` calls, if it is a call."""
    function = node.func if isinstance(node, ast.Call) else None
    return getattr(function, "id", None) or getattr(function, "attr", None)


def uses_of(node: ast.AST) -> Iterator[tuple[str, bool]]:
    """Yields each use of a name and whether that assigns it, in the order of execution."""
    children = list(ast.iter_child_nodes(node))
    if isinstance(node, ast.Name):
        yield node.id, not isinstance(node.ctx, ast.Load)
    elif isinstance(node, ast.AugAssign) and isinstance(node.target, ast.Name):
        yield node.target.id, False
    elif isinstance(node, (ast.Assign, ast.AnnAssign, ast.NamedExpr)):
        children.reverse()  # The value is evaluated before the target.
    if isinstance(node, _FUNCTIONS):  # The function may be called at once.
        yield from ((name, False) for name in _free_names(node))
        return
    uses = [use for child in children for use in uses_of(child)]
    if hasattr(node, "generators"):  # A comprehension's variables are its own.
        uses = [(name, stores) for name, stores in uses if (name, True) not in uses]
    if isinstance(node, (ast.BoolOp, ast.IfExp)):
        # Only the first operand is sure to run. A `:=` in another may leave the old value.
        first = node.test if isinstance(node, ast.IfExp) else node.values[0]
        doubtful = {name for name, stores in set(uses).difference(uses_of(first)) if stores}
        yield from ((name, False) for name in doubtful)
    yield from uses
