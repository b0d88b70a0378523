"""Gives procs the program's source code, as that code was when the program began.

If the script starts its actors under a `__main__` guard, procs import the script, and a message
holds only the names of its top-level classes and functions. Otherwise cloudpickle copies their
code into each message. Code that an import would not define is always copied.
"""

from __future__ import annotations

import ast
import contextlib
import dis
import functools
import importlib.machinery
import importlib.util
import linecache
import os
import pathlib
import sys
import sysconfig
import threading
import traceback
import types
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

from teson.common.encoding.names import MAIN_IN_PROC

from ..native import PACKAGE

MODULE_NAMES = ("__main__", MAIN_IN_PROC)
MISSING = object()


class Program(NamedTuple):
    """The program's source, which a proc receives with its first actor."""

    sources: dict[str, bytes]  # of the script and the modules beside it, by path
    path: str = ""  # of the script, if it can be imported
    package: str | None = None
    is_guarded: bool = False


class Outline(NamedTuple):
    """How the script's text uses global names."""

    uses: dict[str, set[str]]  # for each top-level name: the names that its definition uses
    rebound: set[str]  # the names that a function, or the code under the `__main__` guard, assigns
    assigned: set[str]  # the names that top-level code assigns, other than by importing them
    patched: set[str]  # the attributes, such as Model.forward, that a function or the guard assigns


program = Program({})
# Code is loaded under this lock, since torch breaks if two threads import its parts at once.
loading = threading.RLock()
is_adopted = False  # True in a proc, and in a worker of a replicated actor.
_is_captured = False
_needs_import = False
_imported: types.ModuleType | None = None  # the script; runpy may replace it in sys.modules
_importer: int | None = None


def main_path() -> str:
    return os.path.abspath(getattr(sys.modules["__main__"], "__file__", None) or "")


def _keep_source(path: str) -> None:
    if path not in program.sources:
        with contextlib.suppress(OSError):
            if os.path.isfile(path):
                program.sources[path] = pathlib.Path(path).read_bytes()


def capture() -> None:
    """Records the program in the main process, when its first mesh is made."""
    global program, _is_captured
    _is_captured = True
    path = main_path()
    _keep_source(path)
    if path not in program.sources or path.endswith(".pyc"):
        return
    folder = os.path.dirname(path) + os.sep
    installed = (*map(sysconfig.get_path, ("stdlib", "purelib", "platlib")), f"{PACKAGE}{os.sep}")
    for module in sys.modules.copy().values():
        file = str(vars(module).get("__file__")) if type(module) is types.ModuleType else ""
        if file.startswith(folder) and file.endswith(".py") and not file.startswith(installed):
            _keep_source(file)
    tree = ast.parse(program.sources[path])
    if not _mentions_main(tree):
        return
    stack = traceback.walk_stack(sys._current_frames()[threading.main_thread().ident or 0])
    lines = [line for frame, line in stack if frame.f_globals is namespace()]
    guards = filter(_is_guard, ast.walk(tree))
    spans = [range(vars(guard)["lineno"], vars(guard)["end_lineno"] + 1) for guard in guards]
    is_guarded = not lines or any(line in span for line in lines for span in spans)
    program = Program(program.sources, path, namespace().get("__package__"), is_guarded)


def adopt(captured: Program) -> None:
    """Installs the program's source in a proc. Later calls do nothing."""
    global program, is_adopted, _needs_import
    if captured.sources and not (_is_captured or is_adopted):
        program = captured
        is_adopted = True
        _needs_import = bool(program.path)
        sys.meta_path.insert(sys.meta_path.index(importlib.machinery.PathFinder), _Finder)
        for path, source in program.sources.items():  # for tracebacks, inspect and Triton
            lines = importlib.util.decode_source(source).splitlines(keepends=True)
            linecache.cache[path] = len(source), None, lines, path


class _Loader(importlib.machinery.SourceFileLoader):
    def get_code(self, fullname: str) -> types.CodeType:
        return self.source_to_code(program.sources[self.path], self.path)


class _Finder(importlib.machinery.PathFinder):
    """Imports the modules beside the script from their recorded text."""

    find_distributions = None  # type: ignore[assignment]

    @classmethod
    def find_spec(cls, fullname: str, path: Any = None, target: Any = None) -> Any:
        spec = super().find_spec(fullname, path, target)
        if spec and spec.origin in program.sources:
            spec.loader = _Loader(fullname, spec.origin)
        return spec


def namespace() -> dict[str, Any]:
    return vars(_imported or sys.modules["__main__"])


def find(path: str) -> Any:
    """Returns the value at a dotted path in the script, or MISSING."""
    found: object = _imported or sys.modules["__main__"]
    for part in path.split("."):
        found = getattr(found, part, MISSING)
    return found


def stored_at(path: str) -> Any:
    """Works like `find`, but a static method or class method keeps its decorator."""
    if "." not in path:
        return namespace().get(path, MISSING)
    parent, _, name = path.rpartition(".")
    owner = find(parent)
    return vars(owner).get(name, MISSING) if isinstance(owner, type) else find(path)


def name_of(value: object) -> str | None:
    """Returns the path at which `find` has this class or function, if there is one."""
    if not callable(value) or getattr(value, "__module__", None) not in MODULE_NAMES:
        return None
    name = getattr(value, "__qualname__", None)
    return name if isinstance(name, str) and find(name) is value else None


def is_imported(path: str) -> bool:
    """Returns whether importing the script binds this path, and no other code rebinds the path."""
    name = path.partition(".")[0]
    text = outline()
    return name in text.uses and name not in text.rebound and path not in text.patched


def ensure_imported() -> None:
    """Imports the script into this proc, once. The caller holds the lock `loading`."""
    global _imported, _importer, _needs_import
    if not _needs_import:
        return
    module = _imported = types.ModuleType(MAIN_IN_PROC)
    module.__file__ = program.path
    module.__package__ = program.package
    sys.modules.update(dict.fromkeys(MODULE_NAMES, module))
    _importer = threading.get_ident()
    try:
        _Loader(MAIN_IN_PROC, program.path).exec_module(module)
    finally:
        _importer = None
    _needs_import = False


def check_main_guard() -> None:
    if _importer == threading.get_ident():
        raise RuntimeError(
            "this proc imports the main script, which then starts actors again; "
            'put that code under `if __name__ == "__main__":`'
        )


def outline() -> Outline:
    return _outline_of(program.sources.get(program.path, b""))


@functools.cache
def _outline_of(source: bytes) -> Outline:
    found = Outline({}, set(), set(), set())
    for statement in ast.parse(source).body:
        code = compile(ast.Module([statement], []), program.path, "exec")
        stored = _operands([code], "STORE_NAME", "STORE_GLOBAL")
        codes = list(_with_nested(code))
        found.rebound.update(
            stored if _is_guard(statement) else (), _operands(codes, "STORE_GLOBAL")
        )
        if _is_guard(statement) or len(codes) > 1:
            found.patched.update(
                ast.unparse(node)
                for node in ast.walk(statement)
                if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store)
            )
        if not _is_guard(statement):
            used = _operands(codes, "LOAD_NAME", "LOAD_GLOBAL", "STORE_GLOBAL")
            if not _operands([code], "IMPORT_FROM"):
                found.assigned.update(stored)
            for name in stored:
                found.uses.setdefault(name, set()).update(used)
    return found


def _with_nested(code: types.CodeType) -> Iterator[types.CodeType]:
    yield code
    for constant in code.co_consts:
        if isinstance(constant, types.CodeType):
            yield from _with_nested(constant)


def _operands(codes: Iterable[types.CodeType], *operations: str) -> set[str]:
    instructions = (each for code in codes for each in dis.get_instructions(code))
    return {each.argval for each in instructions if each.opname in operations}


def _mentions_main(tree: ast.AST) -> bool:
    return any(getattr(node, "value", None) == "__main__" for node in ast.walk(tree))


def _is_guard(node: ast.AST) -> bool:
    return isinstance(node, ast.If) and _mentions_main(node.test)


# A script may load a model for minutes before it makes its first mesh, and be edited meanwhile.
_keep_source(main_path())
