"""Reads the statement that asks for the main process, to find the code that it guards.

This is a forecast from Python's syntax and from the functions that the block calls. It serves
workers that cannot wait for the block, as in a loop, and effects that no census sees, as on a
logger. A variable counts by the object that it holds. watching.py observes what the block does.
"""

from __future__ import annotations

import ast
import copy
import enum
import functools
import linecache
import re
from collections.abc import Iterable, Iterator
from types import FrameType
from typing import Any, NamedTuple

from teson.launch.step.loop_source import uses_of

_LOGGING = re.compile(r"print|.*\.(debug|info|warn|warning|error)(_\w+)?|super(\(\)\.log)?")
_WRITING = re.compile(r"print|.*\.(write|writelines|write_text|dump)")
_BARRIER = re.compile(r"(.*\.)?(barrier|wait_for_everyone)")
_CHANGING_MODEL = re.compile(
    r".*\.((un)?merge_(adapter|and_unload)|load_state_dict|resize_token_embeddings|[a-z_]*[a-z]_)"
)
# All workers must call these, but only on such an object.
_MODULE = "torch.nn.modules.module.Module"
_COLLECTIVE_METHODS = {
    _MODULE: "to cpu half bfloat16 float",
    "transformers.trainer.Trainer": "train",
    "teson.launch.job.Job": "steps accumulate keep shard map once",
}
_CONFIGURING = re.compile(
    r"(.*\.)?(init|init_trackers|start_run|login|basicConfig|addHandler|add_callback|chdir"
    r"|set(attr|Level|_\w+)|register\w*|(en|dis)able_\w+|(manual_)?seed)"
)
_MUTATING = re.compile(
    r"(\w+).*\.(append|extend|insert|add|update\w*|setdefault|pop|clear|step|eval)"
)
_FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)


class Kind(enum.Enum):
    """What a guarded block does, and so where it runs."""

    LOGS = enum.auto()  # on the main process, and nobody waits for it
    WRITES = enum.auto()  # on the main process, or again on its successor
    PREPARES = enum.auto()  # It leaves state that a successor needs, so the others repeat it.
    CHANGES_MODEL = enum.auto()  # They repeat it too, but shards must run it together.
    BARRIER = enum.auto()  # A pair of these lets the main process go first.
    EVERYWHERE = enum.auto()  # It trains, or its end is unknown.


class GuardedBlock(NamedTuple):
    """The code under a test such as `if accelerator.is_main_process`."""

    kind: Kind
    lines: range = range(0)
    reason: str = ""  # why other workers run it too
    catches: bool = False  # It has a `try`.
    folders: tuple[str, ...] = ()  # its calls that make one
    calls: tuple[str, ...] = ()  # also those in its callees
    tests: frozenset[int] = frozenset()  # the lines of its `if` conditions


def find_block(frame: FrameType) -> tuple[FrameType, GuardedBlock]:
    """Returns the frame that acts on the answer: not a comprehension's, nor one that returns it."""
    while True:
        code = frame.f_code
        is_inner = code.co_name.startswith("<") and code.co_name not in ("<module>", "<lambda>")
        block = None if is_inner else _block_at(code.co_filename, frame.f_lineno)
        if block or not frame.f_back:
            return frame, _by_receivers(block or GuardedBlock(Kind.EVERYWHERE), frame)
        frame = frame.f_back


def _by_receivers(block: GuardedBlock, frame: FrameType) -> GuardedBlock:
    """Corrects the forecast by the objects whose methods the block calls."""
    variables = frame.f_globals | dict(frame.f_locals)
    for call in block.calls:
        name, *attributes = call.split(".")
        receiver = variables.get(name)
        for attribute in attributes[:-1]:
            members = getattr(receiver, "__dict__", {})
            receiver = members.get("_modules", members).get(attribute)
        for cls in type(receiver).__mro__ if attributes else ():
            owner = f"{cls.__module__}.{cls.__name__}"
            if attributes[-1] not in _COLLECTIVE_METHODS.get(owner, "").split():
                continue
            reason = f"all workers must call {call}()"
            if owner != _MODULE:
                return GuardedBlock(Kind.EVERYWHERE, reason=reason)
            block = block._replace(kind=Kind.CHANGES_MODEL, reason=reason)
    return block


@functools.cache
def _block_at(file: str, line: int) -> GuardedBlock | None:
    """Returns the block of the statement in that line, or None if that only returns the answer."""
    try:
        tree = ast.parse("".join(linecache.getlines(file)))
    except SyntaxError:  # The file has changed.
        return GuardedBlock(Kind.EVERYWHERE)

    # Find the statement: an `if` whose test has the line, or else the innermost one.
    path: list[Any] = [tree, *(node for node in ast.walk(tree) if line in _lines(node))]
    tests = [n for n in path if isinstance(n, ast.If) and line <= (n.test.end_lineno or 0)]
    statement = (tests or path)[-1]
    value = getattr(statement, "value", None)
    if isinstance(statement, ast.Return):
        return None
    is_logical = isinstance(value, (ast.BoolOp, ast.Compare, ast.UnaryOp))
    if not tests and not isinstance(statement, ast.Expr):
        return GuardedBlock(Kind.EVERYWHERE, reason="it is stored as a plain bool" * is_logical)
    if not (tests or is_logical or _WRITING.fullmatch(_called(value))):
        return GuardedBlock(Kind.EVERYWHERE)

    # After `if not is_main: return`, the block is the rest of the function, iteration or script.
    scope = [tree, *_functions_in(path)][-1]
    loops = [node for node in path[path.index(scope) :] if isinstance(node, (ast.For, ast.While))]
    jumps = set(_jumps(statement))
    if jumps - {"Continue" if loops else "exit" if scope is tree else "Return"}:
        return GuardedBlock(Kind.EVERYWHERE, reason="it leaves a loop or the script")
    last: Any = (loops[-1] if loops else scope).body[-1] if jumps else statement
    return _analyse(statement, range(statement.lineno, last.end_lineno + 1), scope, tree)


def _analyse(statement: ast.AST, lines: range, scope: ast.AST, tree: ast.AST) -> GuardedBlock:
    """Classifies the `lines` of `scope`, which is a function or the file's whole `tree`."""
    test = set(ast.walk(statement.test)) if isinstance(statement, ast.If) else set()
    own = [n for n in ast.walk(scope) if getattr(n, "lineno", 0) in lines and n not in test]
    nodes = _with_callees(own, tree)
    calls = list(filter(None, map(_called, nodes)))
    if any(isinstance(node, (ast.Yield, ast.YieldFrom, ast.Await)) for node in own):
        return GuardedBlock(Kind.EVERYWHERE, reason="it yields")
    # A function of this file counts by what it calls, whatever its own name.
    foreign_calls = set(calls).difference(map(_assigned, _functions_in(nodes)))
    if foreign_calls and all(map(_BARRIER.fullmatch, foreign_calls)):
        return GuardedBlock(Kind.BARRIER)

    changes = [
        f"all workers must call {call}()" for call in filter(_CHANGING_MODEL.fullmatch, calls)
    ]
    state = [f"it calls {call}()" for call in calls if _CONFIGURING.fullmatch(call)]
    state += [f"it sets `{name}`" for name in _lasting(own, nodes, scope, lines)]
    if changes:
        kind = Kind.CHANGES_MODEL
    elif state:
        kind = Kind.PREPARES
    elif all(map(_LOGGING.fullmatch, calls)) and not any(map(_writes, nodes)):
        kind = Kind.LOGS
    else:
        kind = Kind.WRITES
    catches = any(isinstance(node, ast.Try) for node in own)
    folders = tuple(ast.unparse(n) for n in own if _called(n).endswith(("makedirs", "mkdir")))
    reason = next(iter(changes + state), "")
    branches = (node for node in own if isinstance(node, ast.If))
    tests = frozenset(n for each in branches for n in range(each.lineno, each.body[0].lineno))
    return GuardedBlock(kind, lines, reason, catches, folders, tuple(calls), tests)


def _writes(node: ast.AST) -> bool:
    """Whether it gives `print` a file, or assigns to a part of an object."""
    if isinstance(node, ast.keyword):
        return node.arg == "file"
    return bool(_assigned(node)) and not isinstance(node, ast.Name)


def _lasting(own: list[Any], nodes: list[Any], scope: ast.AST, lines: range) -> Iterator[str]:
    """Yields what a block changes for later code. `nodes` has its `own`, and its callees'."""
    parameters = [node.arg for node in ast.walk(scope) if isinstance(node, ast.arg)]
    for node in nodes:
        mutation = _MUTATING.fullmatch(_called(node))
        if isinstance(node, (ast.Global, ast.Nonlocal)):
            yield from node.names
        elif isinstance(node, ast.Return) and node.value and node in own:
            yield from {ast.unparse(node.value)} - {"None", *parameters}
        elif isinstance(node, (ast.Import, ast.ImportFrom)) and node in own:
            names = ((each.asname or each.name).partition(".")[0] for each in node.names)
            yield from (name for name in names if _is_read(name, scope, lines))
        elif name := mutation[1] if mutation else _assigned(node):
            root = re.split(r"\W", name)[0]
            if root in ("self", "os", "sys") or node in own and _is_read(root, scope, lines):
                yield name


def _assigned(node: ast.AST) -> str:
    """Returns what the node defines or stores to, or an empty string."""
    if isinstance(node, (*_FUNCTIONS, ast.ClassDef)):
        return node.name
    return ast.unparse(node) if isinstance(getattr(node, "ctx", None), ast.Store) else ""


def _is_read(name: str, scope: ast.AST, lines: range) -> bool:
    """Whether the code after `lines`, the next iteration or another function may read it."""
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
    """Adds the nodes of the file's functions that these call, directly or not."""
    functions = _functions_in(ast.walk(tree))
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
    elif _called(node).endswith(("exit", "SystemExit")):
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
