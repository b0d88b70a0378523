"""The shapes, strides and dtypes of operators' results, as meta tensors that must not be changed.

Operators on meta tensors are slower than on small real ones, so their results are cached.
"""

from __future__ import annotations

import functools
from typing import Any, Callable

import torch

_RESULTS_MAX = 1 << 14
_FOREACH = "_foreach_"  # in the names of operators on lists
_results: dict[Any, Any] = {}


@functools.lru_cache(_RESULTS_MAX)
def row_major(shape: torch.Size, dtype: torch.dtype) -> torch.Tensor:
    return torch.empty(shape, dtype=dtype, device="meta")


def on_meta(func: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Returns the result of `func` for meta tensors that are laid out like its arguments."""
    key = func, _signature(args), _signature(tuple(kwargs.items()))
    if (result := _results.get(key, key)) is key:
        if len(_results) > _RESULTS_MAX:
            _results.clear()
        args, kwargs = map_tensors(_meta, (args, kwargs))
        result = _results[key] = func(*args, **kwargs)
    return result


def result_like(func: Any, args: Any, kwargs: Any) -> torch.Tensor | None:
    """Returns None if the result is not one dense tensor, or its shape depends on values."""
    result: torch.Tensor | None = on_meta(_dense_result, func, *args, **kwargs)
    return result


def _dense_result(func: Any, /, *args: Any, **kwargs: Any) -> torch.Tensor | None:
    try:
        result = func(*args, **(kwargs | ({"device": "meta"} if "device" in kwargs else {})))
    except (RuntimeError, NotImplementedError, TypeError):
        return None
    if isinstance(result, list) and _FOREACH in func.__name__:
        (result,) = result
    return result if isinstance(result, torch.Tensor) and result.layout == torch.strided else None


def _meta(tensor: torch.Tensor) -> torch.Tensor:
    memory = torch.empty(1 << 48, dtype=tensor.dtype, device="meta")
    return memory.as_strided(tensor.shape, tensor.stride(), tensor.storage_offset())


def _signature(value: Any) -> Any:
    if isinstance(value, (list, tuple)):
        return tuple(map(_signature, value))
    if isinstance(value, torch.Tensor):
        return value.shape, value.stride(), value.storage_offset(), value.dtype
    return float if type(value) is float else (type(value), value)


def map_tensors(function: Callable[[torch.Tensor], Any], value: Any) -> Any:
    """Applies `function` to the tensors in an operator's arguments or results."""
    if isinstance(value, (list, tuple)):
        return [map_tensors(function, each) for each in value]
    if isinstance(value, dict):
        return {key: map_tensors(function, each) for key, each in value.items()}
    return function(value) if isinstance(value, torch.Tensor) else value


def tensors_in(value: Any) -> list[torch.Tensor]:
    found: list[torch.Tensor] = []
    map_tensors(found.append, value)
    return found
