"""Reads from the source how the script's running loops use their variables.

Variables are known here only by their names, and an attribute or an entry by its last name.
"""

from __future__ import annotations

import ast
import functools
import itertools
import signal
import sys
import threading
import traceback
from collections.abc import Iterable, Iterator
from types import FrameType
from typing import Any, NamedTuple

from teson.common.own_code import nodes_in, syntax_of
from teson.torchrun.restart.variables import is_own

tree_of = functools.cache(syntax_of)
_WRAPPERS = ("torch", "teson", "contextlib")


class Loop(NamedTuple):
    frame: FrameType
    node: ast.For | ast.While

    def targets(self) -> set[str]:
        return stored_in([self.node.target]) if isinstance(self.node, ast.For) else set()

    def limits(self) -> set[str] | None:
        """Returns the names in a `range` that the loop runs to its end, or else None."""
        call: Any = getattr(self.node, "iter", None)
        if isinstance(call, ast.Call) and name_in(call.func) == "tqdm" and call.args:
            call = call.args[0]
        is_range = isinstance(call, ast.Call) and name_in(call.func) in ("range", "trange")
        if not is_range or nodes_in(self.node, ast.Break, ast.Return, ast.Raise):
            return None
        return {name for each in call.args for name in _operands(each) if name}


def running_loops(frames: Iterable[FrameType]) -> list[Loop]:
    """Returns the loops around the frames' present lines, outermost first."""
    loops = []
    for frame in frames:
        for node in nodes_in(tree_of(frame.f_code.co_filename), ast.For, ast.While):
            is_around = node.body[0].lineno <= frame.f_lineno <= node.body[-1].end_lineno
            if is_around and node.lineno >= frame.f_code.co_firstlineno:
                loops.append(Loop(frame, node))
    return loops


def makes_steps(loop: Loop) -> bool:
    """False if the loop has called a library, whose own loop may make the steps."""
    frames = (frame for frame, _ in traceback.walk_stack(sys._getframe()))
    inner = (x.f_globals for x in itertools.takewhile(lambda x: x is not loop.frame, frames))
    return all(is_own(x) or x["__name__"].partition(".")[0] in _WRAPPERS for x in inner)


def temporaries(loop: Loop) -> set[str]:
    """Returns the names that the loop assigns, and that its function has not assigned before."""
    code = loop.frame.f_code
    names = nodes_in(tree_of(code.co_filename), ast.Name)
    if code.co_name == "<module>":
        functions = nodes_in(tree_of(code.co_filename), ast.FunctionDef)
        names = list(set(names).difference(*map(ast.walk, functions)))
    earlier = stored_in(x for x in names if code.co_firstlineno <= x.lineno < loop.node.lineno)
    arguments = code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]
    assigned = stored_in(nodes_in(loop.node, ast.Name))
    return assigned.difference(earlier, arguments, code.co_freevars)


def combined_with(names: set[str], roots: Iterable[ast.AST], are_counts: bool) -> set[str]:
    """Returns the names that some arithmetic combines with one of `names`.

    That name must be added or subtracted there, unless they `are_counts` of a loop."""
    found: set[str] = set()
    for node in (each for root in roots for each in nodes_in(root, ast.BinOp, ast.Compare)):
        sums = (x for x in nodes_in(node, ast.BinOp) if isinstance(x.op, ast.Add | ast.Sub))
        terms = {name_in(side) for each in sums for side in (each.left, each.right)}
        operands = set(_operands(node))
        if names & operands & (operands if are_counts else terms):
            found |= operands if are_counts or isinstance(node, ast.BinOp) else set()
    return found - names


def _operands(node: ast.AST) -> Iterator[str]:
    if isinstance(node, ast.BinOp | ast.Compare | ast.UnaryOp | ast.Call):
        for child in ast.iter_child_nodes(node):
            yield from _operands(child)
    elif isinstance(node, ast.Attribute) and node.attr == "item":
        yield name_in(node.value)
    else:
        yield name_in(node)


def set_elsewhere() -> tuple[set[str], set[str]]:
    """Returns the names that signal handlers and other running threads assign, or that the script
    compares with those, and the names of the objects whose methods a handler calls."""
    tops = (x for thread, x in sys._current_frames().items() if thread != threading.get_ident())
    frames = (frame for top in tops for frame, _ in traceback.walk_stack(top))
    of_threads = {frame.f_code for frame in frames if is_own(frame.f_globals)}
    handlers: Iterable[Any] = map(signal.getsignal, signal.valid_signals())
    of_handlers = {x.__code__ for x in handlers if is_own(getattr(x, "__globals__", {}))}
    assigned: set[str] = set()
    called: set[str] = set()
    for code in of_threads | of_handlers:
        tree = tree_of(code.co_filename)
        functions = nodes_in(tree, ast.FunctionDef, ast.Lambda)
        for function in (each for each in functions if each.lineno == code.co_firstlineno):
            names = stored_in([function]).difference(code.co_varnames)
            names |= stored_in(nodes_in(function, ast.Attribute))
            assigned |= names | combined_with(names, nodes_in(tree, ast.Compare), are_counts=True)
            calls = nodes_in(function, ast.Call) if code in of_handlers else []
            called.update(name_in(getattr(each.func, "value", each)) for each in calls)
    return assigned, called


class Way(NamedTuple):
    """What the script does between the top of a loop and its present line."""

    reset: set[tuple[str, str]]  # An empty name for the object stands for any object.
    added_to: set[str]
    read: set[str]  # for another variable's value, or by an update that is no addition


def way_from(loop: Loop, frames: list[FrameType]) -> Way:
    """`frames` are those from the loop's inwards. The way includes the functions that it calls."""
    trees = [tree_of(frame.f_code.co_filename) for frame in frames]
    functions = [each for tree in trees for each in nodes_in(tree, ast.FunctionDef)]
    pending: list[tuple[str, ast.stmt]] = []
    for frame, tree in zip(frames, trees):
        first = loop.node.lineno if frame is loop.frame else frame.f_code.co_firstlineno
        for outer in nodes_in(tree, ast.stmt):
            if first <= outer.lineno <= frame.f_lineno <= outer.end_lineno:
                body = getattr(outer, "body", [])
                pending += (("", each) for each in body if each.end_lineno < frame.f_lineno)
    way = Way(set(), set(), set())
    for owner, statement in pending:  # The list grows.
        if isinstance(statement, ast.Assign | ast.AnnAssign) and statement.value:
            read = set(map(name_in, ast.walk(statement.value)))
            way.read.update(read)
            way.reset.update((owner, name) for name in stored_in([statement]) - read)
        elif isinstance(statement, ast.AugAssign):
            names = way.added_to if isinstance(statement.op, ast.Add) else way.read
            names.add(name_in(statement.target))
        is_simple = not hasattr(statement, "body")
        for call in nodes_in(statement, ast.Call) if is_simple else ():
            method = name_in(call.func)
            receiver = name_in(getattr(call.func, "value", call)).replace("self", owner)
            if method == "clear":
                way.reset.add((owner, receiver))
            elif method in ("append", "extend"):
                way.added_to.add(receiver)
            for function in (each for each in functions if each.name == method):
                pending += {(receiver, each) for each in function.body}.difference(pending)
    return way


def is_never_loaded(name: str, files: Iterable[str]) -> bool:
    """Whether the script assigns only literals to this name."""
    return not any(name in _computed_in(file) for file in files)


@functools.cache
def _computed_in(file: str) -> set[str]:
    nodes = nodes_in(tree_of(file), ast.Assign, ast.AnnAssign)
    return stored_in(each for each in nodes if not isinstance(each.value, ast.Constant))


def marks_setup(name: str, files: Iterable[str]) -> bool:
    """Whether this flag is set once and for good, beside code whose effect a restart may lack."""
    blocks = [
        block
        for file in files
        for node in ast.walk(tree_of(file))
        for block in (getattr(node, "body", None), getattr(node, "orelse", None))
        if isinstance(block, list)
    ]
    by_value: dict[object, list[list[ast.stmt]]] = {True: [], False: []}
    for block in blocks:
        for value in (each for statement in block for each in _values_of(name, statement)):
            if not isinstance(value, ast.Constant):
                return False
            by_value[bool(value.value)].append(block)
    return len(by_value[False]) <= 1 and not all(map(_only_assigns, by_value[True]))


def _values_of(name: str, statement: ast.stmt) -> list[ast.expr]:
    """Returns the expressions that a statement assigns to this name."""
    if not isinstance(statement, ast.Assign | ast.AnnAssign) or not statement.value:
        return []
    targets = statement.targets if isinstance(statement, ast.Assign) else [statement.target]
    pairs = [(target, statement.value) for target in targets]
    if isinstance(targets[0], ast.Tuple) and isinstance(statement.value, ast.Tuple):
        pairs = list(zip(targets[0].elts, statement.value.elts))
    return [value for target, value in pairs if name in stored_in([target])]


def _only_assigns(block: list[ast.stmt]) -> bool:
    """Whether these statements do no more than print, and assign the script's own variables."""
    nodes = [node for each in block for node in ast.walk(each)]
    calls = {name_in(each.func) for each in nodes if isinstance(each, ast.Call)}
    stores = (x for x in nodes if isinstance(getattr(x, "ctx", None), ast.Store))
    owners = {name_in(x.value) for x in stores if isinstance(x, ast.Attribute | ast.Subscript)}
    return calls <= {"print"} and owners <= {"self"}


def stored_in(roots: Iterable[ast.AST]) -> set[str]:
    nodes = (node for root in roots for node in ast.walk(root))
    return {name_in(node) for node in nodes if isinstance(getattr(node, "ctx", None), ast.Store)}


def name_in(node: ast.AST) -> str:
    """Returns the last name of a variable, an attribute or an entry, and "" for anything else."""
    if isinstance(node, ast.Subscript):
        key = getattr(node.slice, "value", None)
        return key if isinstance(key, str) else name_in(node.value)
    return getattr(node, "id", None) or getattr(node, "attr", "")
