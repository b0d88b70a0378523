"""Batches that Python makes. Each is a pure function of its place in the run."""

from __future__ import annotations

from typing import Any, Protocol

from . import Settings
from .user_code import load


class Batches(Protocol):
    """The caller seeds all random number generators before it asks for a batch."""

    @property
    def size(self) -> int | None:
        """The number of training samples, if there is an end to them."""

    @property
    def validation_batches(self) -> int:
        """How many there are, at most train.evaluate_batches."""

    def training(self, step: int, lane: int, microbatch: int) -> Any: ...

    def validation(self, index: int) -> Any: ...


class FunctionBatches:
    size = None

    def __init__(self, settings: Settings) -> None:
        self._training = load(settings["data.function"])
        self._validation_name = settings["data.validation_function"]
        self.validation_batches = settings["train.evaluate_batches"] if self._validation_name else 0

    def training(self, step: int, lane: int, microbatch: int) -> Any:
        return self._training(step, lane, microbatch)

    def validation(self, index: int) -> Any:
        return load(self._validation_name)(index)


def open_batches(settings: Settings) -> Batches | None:
    """Returns None for a job that trains on a corpus."""
    return FunctionBatches(settings) if settings["data.function"] else None
