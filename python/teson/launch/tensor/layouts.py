"""Predicts the shapes, strides and dtypes of operators' results, using meta tensors.

Operators on meta tensors are slower than on small real tensors, so the results are cached. Callers
must not change the returned tensors.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch._ops import OpOverload

_RESULTS_MAX = 1 << 14
_FOREACH = "_foreach_"  # This text marks the names of operators on lists.
_results: dict[Any, Any] = {}


class Geometry(NamedTuple):
    """How a tensor views its storage."""

    shape: tuple[int, ...]
    strides: tuple[int, ...]
    offset: int
    dtype: torch.dtype

    @staticmethod
    def of(tensor: torch.Tensor) -> Geometry:
        return Geometry(tensor.shape, tensor.stride(), tensor.storage_offset(), tensor.dtype)  # type: ignore[arg-type]

    def view_of(self, data: torch.Tensor) -> torch.Tensor:
        """Returns the tensor with this geometry over `data`, the bytes of a storage."""
        shape, strides, offset, dtype = self
        if rest := data.numel() % dtype.itemsize:  # The tensor views the storage as a wider dtype.
            data = data[:-rest]
        return data.view(dtype).as_strided(shape, strides, offset)


@functools.lru_cache(_RESULTS_MAX)
def row_major(shape: torch.Size, dtype: torch.dtype) -> Geometry:
    return Geometry.of(torch.empty(shape, dtype=dtype, device="meta"))


@functools.lru_cache(_RESULTS_MAX)
def geometry_after(view: OpOverload, geometry: Geometry) -> Geometry:
    return Geometry.of(view(_meta(geometry)))


def on_meta(func: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Returns the result of `func` for meta tensors that are laid out like its arguments."""
    key = func, _signature(args), _signature(tuple(kwargs.items()))
    if (result := _results.get(key, key)) is key:
        if len(_results) > _RESULTS_MAX:
            _results.clear()
        args, kwargs = map_tensors(lambda each: _meta(Geometry.of(each)), (args, kwargs))
        result = _results[key] = func(*args, **kwargs)
    return result


def result_like(func: OpOverload, args: Any, kwargs: Any) -> torch.Tensor | None:
    """Returns a meta tensor like the result of `func`.

    Returns None if the result is not one dense tensor, or if its shape depends on values."""
    result: torch.Tensor | None = on_meta(_dense_result, func, *args, **kwargs)
    return result


def _dense_result(func: OpOverload, /, *args: Any, **kwargs: Any) -> torch.Tensor | None:
    try:
        result = func(*args, **(kwargs | ({"device": "meta"} if "device" in kwargs else {})))
    except (RuntimeError, NotImplementedError, TypeError):
        return None
    if isinstance(result, list) and _FOREACH in func.__name__:
        (result,) = result
    return result if isinstance(result, torch.Tensor) and result.layout == torch.strided else None


def _meta(geometry: Geometry) -> torch.Tensor:
    shape, strides, offset, dtype = geometry
    return torch.empty(1 << 48, dtype=dtype, device="meta").as_strided(shape, strides, offset)


def _signature(value: Any) -> Any:
    if isinstance(value, (list, tuple)):
        return tuple(map(_signature, value))
    if isinstance(value, torch.Tensor):
        return Geometry.of(value)
    return float if type(value) is float else (type(value), value)


def map_tensors(function: Callable[[torch.Tensor], Any], value: Any) -> Any:
    """Applies `function` to the tensors in an operator's arguments or results."""
    if isinstance(value, torch.Tensor):
        return function(value)
    if isinstance(value, (list, tuple)):
        return [map_tensors(function, each) for each in value]
    if isinstance(value, dict):
        return {key: map_tensors(function, each) for key, each in value.items()}
    return value


def tensors_in(value: Any) -> list[torch.Tensor]:
    """Returns the tensors in an operator's arguments or results, in order."""
    if isinstance(value, torch.Tensor):
        return [value]
    found = []
    for each in value.values() if isinstance(value, dict) else value or ():
        if isinstance(each, torch.Tensor):
            found.append(each)
        elif isinstance(each, (list, tuple, dict)) and each:
            found += tensors_in(each)
    return found
