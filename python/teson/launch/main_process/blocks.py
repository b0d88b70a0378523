"""Finds and classifies the code under a guard such as `if accelerator.is_main_process:`.

The classification is a static forecast, from the block's syntax and the functions that it calls.
The forecast is needed where workers cannot wait for the block, as in a loop, and for effects that
the census (state/census.py) cannot see, such as a logger's configuration.
callees.py recognizes the functions, and watching.py observes what the block does.
"""

from __future__ import annotations

import ast
import builtins
import copy
import enum
import functools
import re
from collections.abc import Callable, Collection, Iterable, Iterator
from types import FrameType, ModuleType
from typing import Any, NamedTuple

from teson.common.own_code import nodes_in, syntax_of
from teson.launch.runtime.analysis import tolerating_errors
from teson.launch.runtime.call_site import location
from teson.launch.step.loop_source import uses_of

from .callees import UNKNOWN, Effect, effect_of

_EXITS = ("exit", "quit", "sys.exit", "os._exit", "SystemExit")
_YIELDS = (ast.Yield, ast.YieldFrom, ast.Await)
_FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)


class Kind(enum.Enum):
    """What a guarded block does, and so where it runs."""

    LOGS = enum.auto()  # The main process runs the block, and no worker waits.
    WRITES = enum.auto()  # The main process runs the block. If it dies, its successor does.
    PREPARES = enum.auto()  # A successor needs the block's state, so the other workers repeat it.
    CHANGES_MODEL = enum.auto()  # All workers run the block, and shards must do so together.
    BARRIER = enum.auto()  # The block only waits. Two such blocks let the main process go first.
    EVERYWHERE = enum.auto()  # All workers run the block, since it trains or its end is unknown.


class GuardedBlock(NamedTuple):
    """The code under a test such as `if accelerator.is_main_process`."""

    kind: Kind
    lines: range = range(0)
    reason: str = ""  # why other workers run it too
    catches: bool = False  # whether the block has a `try`
    folders: tuple[str, ...] = ()  # the source of the block's calls that create a folder
    calls: tuple[str, ...] = ()  # the names that the block or its callees call
    tests: frozenset[int] = frozenset()  # the lines of its `if` conditions
    unknown: frozenset[int] = frozenset()  # the lines with calls that may be meant to run once
    flags: tuple[ast.expr, ...] = ()  # the variables and attributes that may get a plain bool


class _Syntax(NamedTuple):
    """What the source alone tells of a block. `block` is its forecast if no call is known."""

    block: GuardedBlock
    own_calls: list[ast.Call]
    # In this list, a call of a function of the same file is replaced by that function's calls.
    calls: list[ast.Call]
    outliving: set[ast.Call]  # the method calls on objects that later code may read
    variables: dict[str, Any]  # stand-ins for the names that the block assigns before reading
    writes: bool
    # A statement such as `f(is_main)` is a guard only if this call writes or prints.
    only_call: ast.Call | None = None


def find_block(frame: FrameType, kept: Collection[object] = ()) -> tuple[FrameType, GuardedBlock]:
    """Returns the frame that branches on a main-process test, and the block that the test guards.

    The search goes outwards from `frame`, past comprehensions and functions that only return the
    test's result. `kept` are the objects that are registered with `job.keep`."""
    with tolerating_errors(f"the guard at {location(frame)}", "it is true on every worker"):
        is_returned = False
        while frame.f_back:
            code = frame.f_code
            is_inner = code.co_name.startswith("<") and code.co_name not in ("<module>", "<lambda>")
            place = code.co_filename, frame.f_lineno
            found = None if is_inner else _read_statement(*place, is_returned)
            if found:
                return frame, _classify(found, frame, kept) if isinstance(found, _Syntax) else found
            is_returned |= not is_inner
            frame = frame.f_back
    return frame, GuardedBlock(Kind.EVERYWHERE)


def _classify(syntax: _Syntax, frame: FrameType, kept: Collection[object]) -> GuardedBlock:
    """Completes the forecast with the known functions that the block calls."""
    variables = vars(builtins) | frame.f_globals | dict(frame.f_locals) | syntax.variables
    effects = {call: effect_of(call, variables, kept) for call in syntax.calls}
    found = set(effects.values())

    def calls_that(*wanted: Effect) -> list[ast.Call]:
        return [call for call, effect in effects.items() if effect in wanted]

    if syntax.only_call and syntax.only_call not in calls_that(Effect.LOGS, Effect.WRITES):
        return GuardedBlock(Kind.EVERYWHERE)
    if found == {Effect.WAITS}:
        return GuardedBlock(Kind.BARRIER)
    for call in calls_that(Effect.NEEDS_ALL):
        reason = f"all workers must call {_called(call)}()"
        return GuardedBlock(Kind.EVERYWHERE, syntax.block.lines, reason)

    folders = (call for call in calls_that(Effect.MAKES_FOLDER) if call in syntax.own_calls)
    unknown = frozenset(call.lineno for call in syntax.own_calls if not effects.get(call))
    block = syntax.block._replace(folders=tuple(map(ast.unparse, folders)), unknown=unknown)
    for call in calls_that(Effect.CHANGES_MODEL):
        reason = f"all workers must call {_called(call)}()"
        return block._replace(kind=Kind.CHANGES_MODEL, reason=reason)
    mutations = [call for call in calls_that(Effect.MUTATES) if call in syntax.outliving]
    for call in calls_that(Effect.CONFIGURES) + mutations:
        return block._replace(kind=Kind.PREPARES, reason=f"it calls {_called(call)}()")
    if block.reason:
        return block._replace(kind=Kind.PREPARES)
    only_logs = found <= {Effect.LOGS} and len(effects) == len(block.calls) and not syntax.writes
    return block._replace(kind=Kind.LOGS) if only_logs else block


@functools.cache
def _read_statement(
    file: str, line: int, is_returned: bool = False
) -> _Syntax | GuardedBlock | None:
    """Returns the block that the statement at `line` guards, or None for a `return` statement.

    `is_returned` says that the test is in the `return` statement of a function that it calls."""
    tree = syntax_of(file)
    # Find the statement: an `if` whose test has the line, or else the innermost one.
    path: list[Any] = [tree, *(node for node in ast.walk(tree) if line in _lines(node))]
    tests = [n for n in path if isinstance(n, ast.If) and line <= (n.test.end_lineno or 0)]
    statement = (tests or path)[-1]
    value = getattr(statement, "value", None)
    if isinstance(statement, ast.Return):
        return None
    is_logical = isinstance(value, (ast.BoolOp, ast.Compare, ast.UnaryOp))
    if not tests and not isinstance(statement, ast.Expr):
        reason = "it is stored as a plain bool" * is_logical
        if isinstance(statement, (ast.Assign, ast.AnnAssign)) and (is_logical or is_returned):
            flags = statement.targets if isinstance(statement, ast.Assign) else [statement.target]
            return GuardedBlock(Kind.EVERYWHERE, _lines(statement), reason, flags=tuple(flags))
        return GuardedBlock(Kind.EVERYWHERE, reason=reason)
    only_call = None if tests or is_logical else value
    if not (tests or is_logical or _called(value)):
        return GuardedBlock(Kind.EVERYWHERE)

    # After `if not is_main: return`, the block is the rest of the function, iteration or script.
    scope = [tree, *_functions_in(path)][-1]
    loops = [node for node in path[path.index(scope) :] if isinstance(node, (ast.For, ast.While))]
    jumps = set(_jumps(statement))
    if jumps - {"Continue" if loops else "exit" if scope is tree else "Return"}:
        return GuardedBlock(Kind.EVERYWHERE, _lines(statement), "it leaves a loop or the script")
    last: Any = (loops[-1] if loops else scope).body[-1] if jumps else statement
    lines = range(statement.lineno, last.end_lineno + 1)
    if any(node.lineno in lines for node in nodes_in(scope, *_YIELDS)):
        return GuardedBlock(Kind.EVERYWHERE, lines, "it yields")
    return _analyse(statement, lines, scope, tree)._replace(only_call=only_call)


def _analyse(statement: ast.AST, lines: range, scope: ast.AST, tree: ast.AST) -> _Syntax:
    """Reads the `lines` of `scope`, which is a function or the file's whole `tree`."""
    test = set(ast.walk(statement.test)) if isinstance(statement, ast.If) else set()
    own = [n for n in ast.walk(scope) if getattr(n, "lineno", 0) in lines and n not in test]
    nodes = _with_callees(own, tree)
    calls = [node for node in nodes if isinstance(node, ast.Call)]
    # A function of this file counts by what it calls, whatever its own name.
    callees = set(map(_assigned, _functions_in(nodes)))

    def outlives(node: ast.AST, name: str) -> bool:
        root = re.split(r"\W", name)[0]
        return root in ("self", "os", "sys") or node in own and _is_read(root, scope, lines)

    branches = (node for node in own if isinstance(node, ast.If))
    block = GuardedBlock(
        kind=Kind.WRITES,
        lines=lines,
        reason=next((f"it sets `{name}`" for name in _lasting(own, nodes, scope, outlives)), ""),
        catches=any(isinstance(node, ast.Try) for node in own),
        calls=tuple(map(_called, calls)),
        tests=frozenset(n for each in branches for n in range(each.lineno, each.body[0].lineno)),
    )
    return _Syntax(
        block=block,
        own_calls=[call for call in calls if call in own],
        calls=[call for call in calls if _called(call) not in callees],
        outliving={call for call in calls if outlives(call, _called(call))},
        variables=_bound_in(nodes),
        writes=any(map(_writes, nodes)),
    )


def _bound_in(nodes: list[Any]) -> dict[str, Any]:
    """Returns stand-ins for the variables that the block assigns before it reads them.

    The real variables are unusable: their values are from an earlier visit of the main process."""
    uses = [use for node in nodes if isinstance(node, ast.stmt) for use in uses_of(node)]
    variables = {name: UNKNOWN for name, is_stored in dict(reversed(uses)).items() if is_stored}
    for node in nodes:
        for alias in node.names if isinstance(node, (ast.Import, ast.ImportFrom)) else ():
            variables[_imported(alias)] = ModuleType(getattr(node, "module", None) or alias.name)
    return variables


def _imported(alias: ast.alias) -> str:
    return (alias.asname or alias.name).partition(".")[0]


def _writes(node: ast.AST) -> bool:
    """Whether `node` is a `file=` argument, a definition, or a store to an attribute or item."""
    if isinstance(node, ast.keyword):
        return node.arg == "file"
    return bool(_assigned(node)) and not isinstance(node, ast.Name)


def _lasting(
    own: list[Any], nodes: list[Any], scope: ast.AST, outlives: Callable[[ast.AST, str], bool]
) -> Iterator[str]:
    """Yields the names that a block assigns, and that later code may read.

    `own` has the block's nodes, and `nodes` also has the nodes of the block's callees."""
    parameters = [node.arg for node in nodes_in(scope, ast.arg)]
    for node in nodes:
        if isinstance(node, (ast.Global, ast.Nonlocal)):
            yield from node.names
        elif isinstance(node, ast.Return) and node.value and node in own:
            yield from {ast.unparse(node.value)} - {"None", *parameters}
        elif isinstance(node, (ast.Import, ast.ImportFrom)) and node in own:
            yield from (name for name in map(_imported, node.names) if outlives(node, name))
        elif (name := _assigned(node)) and outlives(node, name):
            yield name


def _assigned(node: ast.AST) -> str:
    """Returns what the node defines or stores to, or an empty string."""
    if isinstance(node, (*_FUNCTIONS, ast.ClassDef)):
        return node.name
    return ast.unparse(node) if isinstance(getattr(node, "ctx", None), ast.Store) else ""


def _is_read(name: str, scope: ast.AST, lines: range) -> bool:
    """Whether the code after `lines`, the next iteration or another function may read `name`."""
    uses = []
    pending = list(ast.iter_child_nodes(scope))
    for node in pending:
        if getattr(node, "lineno", 0) in lines:
            continue
        if isinstance(node, (*_FUNCTIONS, ast.Lambda)) or hasattr(node, "generators"):
            inner = [n for n in ast.walk(node) if name == getattr(n, "id", getattr(n, "arg", 0))]
            if any(isinstance(each, ast.arg) or _assigned(each) for each in inner):
                continue
            if inner and not hasattr(node, "generators"):
                return True
        if name in getattr(node, "names", ()) or isinstance(node, ast.arg) and node.arg == name:
            return True
        if isinstance(node, (ast.For, ast.While)) and lines.start in _lines(node):
            if not dict(reversed(list(uses_of(node)))).get(name, True):
                return True
        target = node.target if isinstance(node, ast.AugAssign) else node
        if isinstance(target, ast.Name) and target.id == name and target.lineno >= lines.stop:
            uses.append((target.lineno, bool(_assigned(node))))
        pending += ast.iter_child_nodes(node)
    return bool(uses) and not min(uses)[1]


def _with_callees(own: Iterable[ast.AST], tree: ast.AST) -> list[ast.AST]:
    """Returns `own`, plus the nodes of this file's functions that `own` calls, also indirectly."""
    functions = nodes_in(tree, *_FUNCTIONS)
    nodes = list(own)
    for node in nodes:
        for callee in [f for f in functions if _called(node) in (f.name, f"self.{f.name}")]:
            functions.remove(callee)
            nodes += _inlined(callee, node)
    return nodes


def _inlined(function: ast.FunctionDef, call: Any) -> Iterator[ast.AST]:
    """Yields a function's nodes, with the caller's variables in place of its parameters."""
    parameters = [each.arg for each in function.args.args]
    if isinstance(call.func, ast.Attribute):
        del parameters[:1]  # the instance
    arguments = dict(zip(parameters, call.args))
    for node in ast.walk(copy.deepcopy(function)):
        if isinstance(node, ast.Name):
            node.id = getattr(arguments.get(node.id), "id", node.id)
        yield node


def _jumps(node: ast.AST) -> Iterator[str]:
    """Yields the ways in which control may leave a statement early."""
    if isinstance(node, (ast.Return, ast.Break, ast.Continue)):
        yield type(node).__name__
    elif _called(node) in _EXITS:
        yield "exit"
    own = {"Break", "Continue"} if isinstance(node, (ast.For, ast.While)) else set()
    for child in () if isinstance(node, _FUNCTIONS) else ast.iter_child_nodes(node):
        yield from set(_jumps(child)) - own


def _functions_in(nodes: Iterable[ast.AST]) -> list[Any]:
    return [node for node in nodes if isinstance(node, _FUNCTIONS)]


def _called(node: ast.AST | None) -> str:
    return ast.unparse(node.func) if isinstance(node, ast.Call) else ""


def _lines(node: ast.AST) -> range:
    is_statement = isinstance(node, ast.stmt)
    return range(node.lineno, node.end_lineno + 1) if is_statement else range(0)  # type: ignore[attr-defined]
