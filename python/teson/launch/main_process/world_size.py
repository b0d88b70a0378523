"""Finds a training setting that the script computes from the number of its processes.

That number is 1 under `teson launch`. The search reads the source, since the computation may stand
under `if world_size > 1:`, and so never run. It follows numbers through variables, attributes and
functions, which it knows by their last names.
"""

from __future__ import annotations

import ast
import math
import os
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

from teson.common.own_code import nodes_in, syntax_of

# These are the names that torchrun, torch, accelerate and transformers give to the number.
_SOURCES = (
    "WORLD_SIZE LOCAL_WORLD_SIZE world_size get_world_size num_processes device_count".split()
)
_SETTINGS = """gradient_accumulation_steps per_device_train_batch_size steps_per_generation
    generation_batch_size learning_rate lr weight_decay max_steps num_train_epochs warmup_steps
    num_warmup_steps num_training_steps""".split()
_KEEP_NUMBERS = {"int", "float", "round", "min", "max", "get", "getenv", *dir(math)}


class Assignment(NamedTuple):
    """A name gets a value: as a variable, an argument, a dict's entry or a function's result."""

    name: str
    value: ast.expr
    place: str


def dependent_setting(files: Iterable[str]) -> Assignment | None:
    """Returns the first setting in these source files whose value follows from the number."""
    trees = {os.path.basename(file): syntax_of(file) for file in files}
    functions = {f.name: f for tree in trees.values() for f in nodes_in(tree, ast.FunctionDef)}
    assignments = [
        Assignment(name, value, f"{file}:{value.lineno}")
        for file, tree in trees.items()
        for node in ast.walk(tree)
        for name, value in _assigned_by(node, functions)
        if name and value
    ]
    known = set(_SOURCES)
    while new := [a for a in assignments if a.name not in known and known & set(_inputs(a.value))]:
        for each in new:
            if each.name in _SETTINGS:
                return each
        known.update(each.name for each in new)
    return None


def _assigned_by(node: ast.AST, functions: dict[str, Any]) -> Iterator[tuple[str, Any]]:
    if isinstance(node, ast.Assign):
        for target in node.targets:
            if isinstance(target, ast.Tuple) and isinstance(node.value, ast.Tuple):
                yield from zip(map(_name, target.elts), node.value.elts)
            else:
                yield _name(target), node.value
    elif isinstance(node, (ast.AnnAssign, ast.AugAssign, ast.NamedExpr)):
        yield _name(node.target), node.value
    elif isinstance(node, ast.Dict):
        yield from zip(map(_name, node.keys), node.values)
    elif isinstance(node, ast.FunctionDef):
        yield from ((node.name, each.value) for each in nodes_in(node, ast.Return))
    elif isinstance(node, ast.Call):
        yield from ((keyword.arg or "", keyword.value) for keyword in node.keywords)
        if function := functions.get(_name(node)):
            parameters = [each.arg for each in function.args.args if each.arg != "self"]
            yield from zip(parameters, node.args)


def _inputs(value: ast.AST) -> Iterator[str]:
    """Yields the names from which a number is computed. A library's result is no such number."""
    yield _name(value)
    operands: Iterable[ast.AST] = ()
    if isinstance(value, (ast.BinOp, ast.UnaryOp, ast.BoolOp, ast.Compare, ast.IfExp)):
        operands = ast.iter_child_nodes(value)
    elif isinstance(value, ast.Call) and _name(value) in _KEEP_NUMBERS:
        operands = value.args
    for each in operands:
        yield from _inputs(each)


def _name(node: ast.AST | None) -> str:
    """Returns "b" for each of `b`, `a.b`, `a["b"]`, `a.b()` and `"b"`."""
    match node:
        case ast.Name(id=name) | ast.Attribute(attr=name) | ast.Constant(value=str(name)):
            return name
        case ast.Subscript(slice=ast.Constant() as inner) | ast.Call(func=inner):
            return _name(inner)
    return ""
