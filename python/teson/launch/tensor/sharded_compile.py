"""Gives compiled code ordinary tensors in the place of sharded ones, which Dynamo cannot trace."""

from __future__ import annotations

import functools
from typing import Any, Callable

import torch
from torch.utils._pytree import tree_leaves, tree_map_only

from teson.launch import Refusal

from .sharded_tensor import WRITTEN_IN_ITEM, ShardedTensor, full_tensor


class _Gather(torch.autograd.Function):
    @staticmethod
    def forward(_: Any, parameter: torch.Tensor) -> torch.Tensor:
        return full_tensor(parameter).detach()

    @staticmethod
    def backward(_: Any, *gradients: torch.Tensor) -> torch.Tensor:
        return gradients[0]


def _version_of(tensor: torch.Tensor) -> int:
    return 0 if tensor.is_inference() else tensor._version


def _call_gathered(run: Callable[..., Any], owner: Any, arguments: Any, keywords: Any) -> Any:
    gathered: dict[ShardedTensor, tuple[torch.Tensor, int]] = {}  # Tied weights stay tied.

    def gather(tensor: ShardedTensor) -> torch.Tensor:
        if tensor not in gathered:
            values = _Gather.apply(tensor)  # type: ignore[no-untyped-call]
            gathered[tensor] = values, _version_of(values)
        return gathered[tensor][0]

    leaves = tree_leaves((arguments, keywords))
    if any(isinstance(each, ShardedTensor) for each in leaves):
        arguments, keywords = tree_map_only(ShardedTensor, gather, (arguments, keywords))
    roots = (each for each in (owner, *leaves) if isinstance(each, torch.nn.Module))
    places: list[Any] = [
        (module._parameters, name, parameter)
        for root in roots
        for module in root.modules()
        for name, parameter in module._parameters.items()
        if isinstance(parameter, ShardedTensor)
    ]
    try:
        for parameters, name, parameter in places:
            parameters[name] = gather(parameter)
        result = run(*arguments, **keywords)
    finally:
        for parameters, name, parameter in places:
            parameters[name] = parameter
    # Outside items all workers have made the change, and so the owner has, in its own memory.
    for tensor, (values, version) in gathered.items():
        if _version_of(values) != version and tensor.backing.group.in_wave:
            raise Refusal(WRITTEN_IN_ITEM)
    return result


def compiling_unsharded(compile_: Callable[..., Any]) -> Callable[..., Any]:
    """Wraps torch.compile. A call gathers the compiled module, and its arguments."""

    @functools.wraps(compile_)
    def compile_unsharded(model: Any = None, **options: Any) -> Any:
        if model is None:
            return functools.partial(compile_unsharded, **options)
        compiled = compile_(model, **options)
        is_module = isinstance(compiled, torch.nn.Module)
        run = compiled.forward if is_module else compiled

        @functools.wraps(run)
        def call(*arguments: Any, **keywords: Any) -> Any:
            if torch.compiler.is_compiling():
                return run(*arguments, **keywords)
            return _call_gathered(run, getattr(model, "__self__", model), arguments, keywords)

        if is_module:
            compiled.forward = call
        return compiled if is_module else call

    return compile_unsharded
