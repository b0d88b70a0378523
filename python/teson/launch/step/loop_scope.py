"""Reads the variables around a running loop, and saves the results that the loop leaves."""

from __future__ import annotations

import contextlib
from types import FrameType
from typing import Any

import torch

from teson.launch import Refusal
from teson.launch.state.originals import OriginalTensors
from teson.launch.state.values import ValueWriter, from_bytes, is_data, leaves_of, restore
from teson.launch.state.variables import Variable, frame_variables
from teson.launch.tensor.sharded_tensor import ShardedTensor

from .loop_source import LoopSource

_RESULT_BYTES_MAX = 256 << 10


class LoopScope:
    """Reads a loop's variables, and passes the loop's results on to workers that skip the loop.

    `place` names the loop in messages. A scope without a `frame` has no variables."""

    def __init__(self, place: str, frame: FrameType | None, source: LoopSource | None = None):
        self.place = place
        self.frame = frame
        self.source = source or LoopSource()
        self.began_at = 0  # the census's `time` when the loop began
        self.has_inner_loops = False
        self.may_draw = True  # whether the loop's iterable may draw random numbers
        self._originals = OriginalTensors()
        self._originals.note({name: each.value for name, each in self._results().items()})

    def _results(self) -> dict[str, Variable]:
        found = self.variables() if self.source.results else ()
        return {each.path: each for each in found if each.path in self.source.results}

    def variables(self) -> list[Variable]:
        """Returns the variables of the loop's frame and its callers, with their present values."""
        return frame_variables(self.frame) if self.frame else []

    def save_results(self, kept: list[Any]) -> dict[str, bytes]:
        """Serializes the small values that the finished loop leaves to the code after the loop.

        The `kept` objects are left out. So are flags, which may stand for something that only this
        process has set up."""
        results = {}
        for name, value, *_ in self._results().values():
            if type(value) is bool or id(value) in map(id, kept):
                continue
            with contextlib.suppress(Refusal):
                places = self._originals.locate({name: value})
                writer = ValueWriter(({name: value}, places), name)
                is_local = is_data(value) and ShardedTensor not in map(type, leaves_of(value))
                if is_local and writer.size <= _RESULT_BYTES_MAX:
                    results[name] = writer.to_bytes()
        return results

    def load_results(self, results: dict[str, bytes], device: torch.device) -> None:
        """Assigns the values from `save_results`, on a worker that skips the loop."""
        present = self._results()
        for name, data in results.items():
            variable = present.get(name) or Variable(name, None, self.frame, name)
            saved, places = from_bytes(data, device)
            value = self._originals.fill(saved, places)[name]
            variable.assign(restore(variable.value, value))
