"""Tracks the tensors that kept containers held before training, so that loads keep aliases.

A restarted worker builds these *original* tensors too.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterator
from typing import Any

import numpy
import torch

_DEPTH_MAX = 12  # A container may contain itself.
_Path = tuple[Any, ...]


class OriginalTensors:
    """The tensors and arrays in a kept container, which the script may also know by other names.

    An original that the container still holds at a checkpoint is filled in place by a load. An
    original that has been replaced is not filled, since that tensor may be a constant or a view of
    the weights."""

    def __init__(self) -> None:
        self._tensors: dict[_Path, weakref.ref[Any]] = {}

    def note(self, state: object) -> None:
        """Remembers the first tensor that each place of `state` has had."""
        for path, tensor in _tensors_in(state):
            self._tensors.setdefault(path, weakref.ref(tensor))

    def locate(self, state: object) -> dict[_Path, _Path]:
        """Maps each place that now holds an original tensor to that tensor's first place."""
        first = {id(reference()): path for path, reference in self._tensors.items()}
        return {path: first[id(each)] for path, each in _tensors_in(state) if id(each) in first}

    @torch.no_grad()
    def fill(self, saved: Any, places: dict[_Path, _Path], path: _Path = ()) -> Any:
        """Returns `saved` with this worker's originals at the `places` that `locate` has given."""
        if places.get(path) in self._tensors:
            return _filled(self._tensors[places[path]](), saved)
        if places and type(saved) in (list, tuple):
            return type(saved)(self.fill(x, places, (*path, i)) for i, x in enumerate(saved))
        if places and isinstance(saved, dict):
            for key, item in saved.items():
                saved[key] = self.fill(item, places, (*path, key))
        return saved


def _filled(original: Any, saved: Any) -> Any:
    """Copies `saved` into `original` and returns `original`, or returns `saved` on a mismatch."""
    if original is None or (original.shape, original.dtype) != (saved.shape, saved.dtype):
        return saved
    if isinstance(original, numpy.ndarray):
        if original.flags.writeable:
            original[...] = saved
    elif original.layout != torch.strided or original.is_inference():
        return saved
    elif 0 not in original.stride():  # An expanded tensor cannot be written.
        original.copy_(saved)
    return original


def _tensors_in(value: Any, path: _Path = (), outer: _Path = ()) -> Iterator[tuple[_Path, Any]]:
    """Yields each tensor and array in nested containers, with the keys that lead to it."""
    if isinstance(value, (torch.Tensor, numpy.ndarray)):
        yield path, value
    elif len(path) < _DEPTH_MAX and (isinstance(value, dict) or type(value) in (list, tuple)):
        entries = value.items() if isinstance(value, dict) else enumerate(value)
        for key, item in entries:
            if type(item) not in (int, float, str) and id(item) not in outer:
                yield from _tensors_in(item, (*path, key), (*outer, id(value)))
