"""Makes RANK and LOCAL_RANK guards in the script's own modules.

The variables stay unset, or libraries would start a process group. And `int()` returns a plain
number, so the expressions that read them are replaced when a module is compiled.
"""

from __future__ import annotations

import ast
import re
from types import CodeType
from typing import Any

from teson.launch.compat import PYTHON
from teson.launch.runtime.call_site import is_user_file

from .guards import Rank, RankText

_READERS = ("int", "get", "getenv")
_READ = re.compile(
    r"(int\()?(?:os\.)?(?:environ(?:\.get)?|getenv)[(\[]'(LOCAL_)?RANK'(?:, '?(0|-1)'?)?[)\]]+"
)


def read(default: int, per_host: bool, as_number: bool) -> Rank | RankText:
    text = RankText(default)
    text.rank = Rank(default, per_host)
    return text.rank if as_number else text


class _Rewriter(ast.NodeTransformer):
    def visit_Call(self, node: ast.Call) -> Any:
        may_read = getattr(node.func, "attr", getattr(node.func, "id", "")) in _READERS
        found = _READ.fullmatch(ast.unparse(node)) if may_read else None
        # Without a default or int(), the script is asking whether it is distributed.
        if not found or not (found[1] or found[3]):
            return self.generic_visit(node)
        as_number = bool(found[1]) or not found[0].endswith("')")
        arguments = int(found[3] or 0), bool(found[2]), as_number
        call = ast.parse(f"__import__('sys').modules[{__name__!r}].read{arguments}", mode="eval")
        for each in ast.walk(call.body):
            ast.copy_location(each, node)
        return call.body


def compile_source(source: bytes, path: str) -> CodeType:
    tree = _Rewriter().visit(ast.parse(source, path)) if b"RANK" in source else source
    return compile(tree, path, "exec", dont_inherit=True)


def install(package: str) -> None:
    """Compiles the user's modules and the `package`'s with `compile_source`."""

    @PYTHON.wrap("importlib.machinery:SourceFileLoader.get_code")
    def get_code(original: Any, loader: Any, name: str) -> Any:
        is_own = name.partition(".")[0] == package or is_user_file(loader.path)
        if is_own and b"RANK" in (source := loader.get_data(loader.path)):
            return compile_source(source, loader.path)
        return original(loader, name)
