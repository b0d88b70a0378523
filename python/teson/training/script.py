"""Checks that importing the main script gives a worker what running it gave the caller."""

from __future__ import annotations

import ast
import dis
import inspect
import sys
import types
from collections.abc import Iterator

_GUARD = '`if __name__ == "__main__":`'
_FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)


class Script:
    """Each check raises a ValueError that names the remedy."""

    def __init__(self, path: str) -> None:
        with open(path, "rb") as file:
            body = ast.parse(file.read(), path).body
        guards = [node for node in body if isinstance(node, ast.If) and _is_guard(node)]
        self._guarded = [node for guard in guards for node in guard.body]
        self._imported = [node for node in body if node not in guards]
        self._imported += [node for guard in guards for node in guard.orelse]

    def check_call(self, line: int) -> None:
        """`line` is the script's top-level line that has led to teson.train."""
        if not any(node.lineno <= line <= (node.end_lineno or 0) for node in self._guarded):
            raise ValueError(
                f"workers import this script, so they would call teson.train again (line {line}); "
                f"put the call under {_GUARD}"
            )

    def check_name(self, name: str, thing: object) -> None:
        """`thing` is what the script's global `name` stands for."""
        late = _assigned(self._guarded)
        if name in late:
            raise ValueError(
                f"{name} is set under {_GUARD}, which workers do not run; move it above that line"
            )
        for used in sorted(late & _globals_used(thing)):
            raise ValueError(
                f"{name} uses {used}, which is set under {_GUARD}, so workers would not see its "
                "value; move it above that line, or pass it with functools.partial"
            )
        for node in _executed(self._imported) if len(sys.argv) > 1 else ():
            if getattr(node, "attr", None) in ("argv", "parse_args", "parse_known_args"):
                raise ValueError(
                    f"workers import this script without its command line, which line "
                    f"{getattr(node, 'lineno', 0)} reads; read it under {_GUARD}, and pass values "
                    "with functools.partial"
                )


def _is_guard(node: ast.If) -> bool:
    return any(
        isinstance(part, ast.Compare)
        and isinstance(part.ops[0], (ast.Eq, ast.In))
        and "__name__" in (getattr(side, "id", None) for side in (part.left, *part.comparators))
        for part in ast.walk(node.test)
    )


def _executed(statements: list[ast.stmt]) -> Iterator[ast.AST]:
    """Yields the nodes that run in the script's global scope."""
    nodes: list[ast.AST] = list(statements)
    while nodes:
        node = nodes.pop()
        yield node
        if not isinstance(node, (*_FUNCTIONS, ast.ClassDef, ast.Lambda, ast.comprehension)):
            nodes.extend(ast.iter_child_nodes(node))


def _assigned(statements: list[ast.stmt]) -> set[str]:
    names = set()
    for node in _executed(statements):
        if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
            names.add(node.id)
        elif isinstance(node, (*_FUNCTIONS, ast.ClassDef)):
            names.add(node.name)
        elif isinstance(node, ast.alias):
            names.add(node.asname or node.name)
        elif isinstance(node, (ast.Attribute, ast.Subscript)) and isinstance(node.ctx, ast.Store):
            if isinstance(node.value, ast.Name):
                names.add(node.value.id)
    main = vars(sys.modules["__main__"])
    early_modules = {name for name in names if inspect.ismodule(main.get(name))}
    return names - early_modules


def _globals_used(thing: object) -> set[str]:
    """The script's globals that `thing` reads, also through its other functions and classes."""
    main = vars(sys.modules["__main__"])
    used: set[str] = set()
    waiting = [thing]
    while waiting:
        for code in _code_of(waiting.pop()):
            for instruction in dis.get_instructions(code):
                if instruction.opname == "LOAD_GLOBAL" and instruction.argval not in used:
                    used.add(instruction.argval)
                    waiting.append(main.get(instruction.argval))
    return used


def _code_of(thing: object) -> Iterator[types.CodeType]:
    """Yields the script's own code in a function, a class or an instance."""
    if isinstance(thing, types.CodeType):
        yield thing
        for constant in thing.co_consts:
            if isinstance(constant, types.CodeType):
                yield from _code_of(constant)
    elif inspect.isfunction(thing):
        function = inspect.unwrap(thing)
        if function.__module__ == "__main__":
            yield from _code_of(function.__code__)
    else:
        for kind in (thing if inspect.isclass(thing) else type(thing)).__mro__:
            members = vars(kind).values() if kind.__module__ == "__main__" else ()
            for member in filter(inspect.isfunction, members):
                yield from _code_of(member)
