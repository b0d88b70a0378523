"""list_tests.py FILE…: prints, one line per file, the tests that it passes to `harness.main`.

It does not import the files, whose libraries may be slow to load or not installed yet.
"""

from __future__ import annotations

import ast
import sys
from pathlib import Path


def arguments_of_main(path: Path) -> list[str]:
    """Returns their source text, such as "a_run_resumes" or "recipes.lora_learns"."""
    return [
        ast.unparse(argument)
        for node in ast.walk(ast.parse(path.read_bytes(), path))
        if isinstance(node, ast.Call) and ast.unparse(node.func) in ("main", "harness.main")
        for argument in node.args
    ]


def names_in(path: Path) -> list[str]:
    """Returns no names if the file computes its list of tests, or has none."""
    arguments = arguments_of_main(path)
    if all(part.isidentifier() for each in arguments for part in each.split(".")):
        return [each.rpartition(".")[2] for each in arguments]
    return []


if __name__ == "__main__":
    for file in sys.argv[1:]:
        print(*names_in(Path(file)))
