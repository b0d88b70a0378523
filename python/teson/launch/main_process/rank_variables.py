"""Turns the script's reads of RANK and LOCAL_RANK into main-process guards.

The variables stay unset, or libraries would start a process group. A special string as their value
would not survive `int()`, so the expressions that read the variables are replaced when a module is
compiled.
"""

from __future__ import annotations

import ast
import os
import re
from dataclasses import dataclass
from types import CodeType
from typing import TYPE_CHECKING

from teson.common.own_code import is_user_file
from teson.launch.compat import PYTHON, Original

from .files import expect_unguarded_writes
from .guards import Rank, RankText

if TYPE_CHECKING:
    from importlib.machinery import SourceFileLoader

_VARIABLES = ("RANK", "LOCAL_RANK")
_READERS = ("int", "get", "getenv")
# This pattern matches the output of ast.unparse, such as `int(os.getenv('LOCAL_RANK', '0'))`.
_READ = re.compile(
    r"(int\()?(?:os\.)?(?:environ(?:\.get)?|getenv)[(\[]'(LOCAL_)?RANK'(?:, '?(0|-1)'?)?[)\]]+"
)


def read(default: int, per_host: bool, as_number: bool) -> Rank | RankText:
    """Returns the value of a rewritten expression. Only the code from `_Rewriter` calls it."""
    text = RankText(default)
    text.rank = Rank(default, per_host)
    return text.rank if as_number else text


@dataclass
class _Rewriter(ast.NodeTransformer):
    path: str

    def visit_Call(self, node: ast.Call) -> ast.AST:
        may_read = getattr(node.func, "attr", getattr(node.func, "id", "")) in _READERS
        found = _READ.fullmatch(ast.unparse(node)) if may_read else None
        if not found:
            return self.generic_visit(node)
        int_call, local_prefix, default = found.groups()
        # Without a default or int(), the script is asking whether it is distributed.
        if not int_call and not default:
            return self.generic_visit(node)

        as_number = bool(int_call) or not found[0].endswith("')")
        arguments = int(default or 0), bool(local_prefix), as_number
        call = ast.parse(f"__import__('sys').modules[{__name__!r}].read{arguments}", mode="eval")
        for each in ast.walk(call.body):
            ast.copy_location(each, node)
        return call.body

    def visit_Constant(self, node: ast.Constant) -> ast.AST:
        """Notes any other read, as in `"RANK" in os.environ`, whose answer all workers share."""
        if node.value in _VARIABLES:
            expect_unguarded_writes(f"{os.path.basename(self.path)}:{node.lineno}")
        return node


def compile_source(source: bytes, path: str) -> CodeType:
    """Compiles a module, with calls of `read` in place of its reads of the rank."""
    tree = _Rewriter(path).visit(ast.parse(source, path))
    return compile(tree, path, "exec", dont_inherit=True)


def install(package: str) -> None:
    """Makes imports compile the user's modules and those of `package` with `compile_source`."""

    @PYTHON.wrap("importlib.machinery:SourceFileLoader.get_code")
    def get_code(original: Original, loader: SourceFileLoader, name: str) -> object:
        is_own = name.partition(".")[0] == package or is_user_file(loader.path)
        if is_own and b"RANK" in (source := loader.get_data(loader.path)):
            return compile_source(source, loader.path)
        return original(loader, name)
