"""Tells the script's own code from that of installed libraries, and reads its syntax."""

from __future__ import annotations

import ast
import ctypes
import functools
import linecache
import os
import site
import sys
import sysconfig
import traceback
from importlib.util import find_spec
from pathlib import Path
from types import FrameType
from typing import Any

from teson.common.file_events import muted
from teson.program import LIBRARY

ADAPTED = "teson torch transformers accelerate peft trl tqdm yaml dataclasses json".split()
_FOLDERS = (
    *map(sysconfig.get_path, ("stdlib", "purelib", "platlib")),
    *site.getsitepackages(),
    site.getusersitepackages(),
    LIBRARY.parent,
)
_LIBRARIES = (*(f"{folder}/" for folder in _FOLDERS), "<")
# These libraries change files on behalf of their callers.
_OPENERS = sys.stdlib_module_names | {"teson", "jsonlines", "numpy", "pandas"}


def is_user_file(file: object) -> bool:
    """Whether a source file is the script's own, and no installed library's."""
    if not isinstance(file, str) or file.startswith(_LIBRARIES):
        return False
    return not _is_installed_elsewhere(file)


def write_back_locals(frame: FrameType) -> None:
    """Lets a change of `frame.f_locals` reach the function. Before Python 3.13, that is a copy."""
    if sys.version_info < (3, 13):
        ctypes.pythonapi.PyFrame_LocalsToFast(ctypes.py_object(frame), 0)


def is_scripts_call() -> bool:
    """Whether the script's own code has asked for the running operation on a file."""
    for frame, _ in traceback.walk_stack(sys._getframe()):
        if str(frame.f_globals.get("__name__")).partition(".")[0] not in _OPENERS:
            return is_user_file(frame.f_code.co_filename)
    return False


@muted()  # The script has not read the file.
def syntax_of(file: str) -> ast.Module:
    """Returns the tree of a source file, which is empty if the source is not available."""
    try:
        return ast.parse("".join(linecache.getlines(file)))
    except (SyntaxError, ValueError):  # The file has been edited, or is no source.
        return ast.parse("")


def nodes_in(root: ast.AST, *kinds: type) -> list[Any]:
    """Returns the nodes of these kinds in a tree, from the outside in."""
    return [node for node in ast.walk(root) if isinstance(node, kinds)]


@functools.cache
def _is_installed_elsewhere(file: str) -> bool:
    """Whether `file` is installed in a folder of `sys.path`, or in an adapted library's checkout.

    Any other checkout may be the user's own project, even if the checkout is installed."""
    for folder in Path(file).absolute().parents:
        if folder.name in ADAPTED and (spec := find_spec(folder.name)):
            if spec.origin == str(folder / "__init__.py"):
                return True
        path = os.path.relpath(file, folder)
        if not _installed_in(folder).isdisjoint((path, path.split("/")[0].removesuffix(".py"))):
            return True
    return False


@functools.cache
def _installed_in(folder: Path) -> set[str]:
    """Returns the files that pip has recorded in `folder`, and other installers' top-level modules.

    The metadata of a checkout has no version in its name."""
    found: set[str] = set()
    with muted():  # The script has not read these files.
        for metadata in folder.glob("*-*.*-info") if str(folder) in sys.path else ():
            lists = filter(Path.exists, (metadata / "RECORD", metadata / "top_level.txt"))
            texts = (each.read_text(errors="replace") for each in lists)
            lines = next(texts, metadata.name.partition("-")[0]).splitlines()
            found.update(line.partition(",")[0] for line in lines)
    return found
