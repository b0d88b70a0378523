"""Gives compiled code ordinary tensors in the place of sharded ones, which Dynamo cannot trace."""

from __future__ import annotations

import functools
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any, Callable

import torch

from .sharded_tensor import ShardedTensor, whole


class _Gather(torch.autograd.Function):
    @staticmethod
    def forward(_: Any, parameter: torch.Tensor) -> torch.Tensor:
        return whole(parameter).detach()

    @staticmethod
    def backward(_: Any, *gradients: torch.Tensor) -> torch.Tensor:
        return gradients[0]


@contextmanager
def _gathered(candidates: Iterable[Any]) -> Iterator[None]:
    roots = (each for each in candidates if isinstance(each, torch.nn.Module))
    places = [
        (module._parameters, name, parameter)
        for root in roots
        for module in root.modules()
        for name, parameter in module._parameters.items()
        if isinstance(parameter, ShardedTensor)
    ]
    gather = functools.cache(_Gather.apply)  # Tied weights stay tied.
    try:
        for parameters, name, parameter in places:
            parameters[name] = gather(parameter)
        yield
    finally:
        for parameters, name, parameter in places:
            parameters[name] = parameter


def compiling_whole(compile_: Callable[..., Any]) -> Callable[..., Any]:
    """Wraps torch.compile. A call gathers the compiled module, and those among its arguments."""

    @functools.wraps(compile_)
    def compile_whole(model: Any = None, **options: Any) -> Any:
        if model is None:
            return functools.partial(compile_whole, **options)
        compiled = compile_(model, **options)
        is_module = isinstance(compiled, torch.nn.Module)
        run = compiled.forward if is_module else compiled

        @functools.wraps(run)
        def call(*arguments: Any, **keywords: Any) -> Any:
            if torch.compiler.is_compiling():
                return run(*arguments, **keywords)
            with _gathered([getattr(model, "__self__", model), *arguments, *keywords.values()]):
                return run(*arguments, **keywords)

        if is_module:
            compiled.forward = call
        return compiled if is_module else call

    return compile_whole
