"""Blames the data, and names the batch, where making a batch goes wrong."""

from __future__ import annotations

from typing import Any

from teson.common.problems import InputError, words_of
from teson.common.settings import Settings

from .batches import Batches
from .mutation import digest_of
from .prefetch import Prefetcher


def sample(batches: Batches, step: int, lane: int, microbatch: int) -> Any:
    """A training batch that is read before the run begins."""
    try:
        return batches.training(step, lane, microbatch)
    except (InputError, MemoryError):
        raise
    except Exception as error:
        raise InputError(
            f"batch {step + 1} (step={step}, lane={lane}, microbatch={microbatch}) raises "
            f'{words_of(error)}; fix that, or add "{step + 1}" to data.skip_batches'
        ) from error


class RepeatedBatch:
    """A worker begins by computing one microbatch twice. This sees whether it is the same."""

    def __init__(self, batches: Batches | None, settings: Settings) -> None:
        self._batches = batches and Prefetcher(batches, settings)
        self._first: list[tuple[object, bytes]] = []

    def training(self, *place: int) -> Any:
        assert self._batches is not None
        batch = self._batches.training(*place)
        if len(self._first) < 2:
            self._first.append((place, digest_of(batch)))
            if place == self._first[0][0] and self._first[-1] != self._first[0]:
                raise InputError(
                    "the same microbatch was asked for twice, and the data differed, so a step "
                    "could not be repeated after a failure. A batch function must depend on (step, "
                    "lane, microbatch) alone, and a sample on its index: do not read from an "
                    "iterator, and draw only from the global generators of torch, random or NumPy"
                )
        return batch
