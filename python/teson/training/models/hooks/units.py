"""Divides a module into units: the submodules whose calls tell how far a pass has come."""

from __future__ import annotations

import fnmatch
import sys
from collections.abc import Iterator, Sequence

import torch
from torch import nn

# Nobody calls these, or they take no hooks.
_UNHOOKED = (
    nn.ModuleList,
    nn.ModuleDict,
    nn.ParameterList,
    nn.ParameterDict,
    torch.jit.ScriptModule,
)


def is_block(name: str, module: nn.Module) -> bool:
    return name.rpartition(".")[2].isdigit() and not isinstance(module, _UNHOOKED)


def is_compiled(module: nn.Module) -> bool:
    frames = sys.modules.get("torch._dynamo.eval_frame")
    is_wrapper = frames is not None and isinstance(module, frames.OptimizedModule)
    return is_wrapper or module._compiled_call_impl is not None


def children_of(name: str, module: nn.Module) -> Iterator[tuple[str, nn.Module]]:
    if not isinstance(module, torch.jit.ScriptModule):
        for key, child in module.named_children():
            yield f"{name}.{key}" if name else key, child


def units_of(root: nn.Module, patterns: Sequence[str]) -> dict[nn.Module, list[nn.Parameter]]:
    """Each unit with the parameters that it may read whatever the data is.

    A block, a compiled module and a module that cluster.buckets names are units with all their
    parameters, unless cluster.buckets names a part of the block. Every other module is one with its
    direct parameters.
    """
    units: dict[nn.Module, list[nn.Parameter]] = {}

    def is_named(name: str) -> bool:
        return any(fnmatch.fnmatchcase(name, pattern) for pattern in patterns)

    def visit(name: str, module: nn.Module) -> None:
        if not isinstance(module, _UNHOOKED):
            parts = (part for part, _ in module.named_modules(prefix=name))
            is_whole = (
                is_compiled(module)
                or (bool(name) and is_named(name))
                or (is_block(name, module) and not any(map(is_named, parts)))
            )
            if parameters := list(module.parameters(recurse=is_whole)):
                units[module] = parameters
            if is_whole:
                return
        for child in children_of(name, module):
            visit(*child)

    visit("", root)
    return units
