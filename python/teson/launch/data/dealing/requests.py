"""Requests, which a sampler yields in the place of indices to steer a DataLoader's fetcher.

The loader keeps its data set, its collator and its worker processes.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

from teson.launch.compat import TORCH, Original
from teson.launch.runtime import randomness


class Request:
    """Asks the fetcher for nothing, and so fills a slot of a loader worker's queue."""

    def answer(self, fetch: Callable[[Any], Any], dataset: object, collator: object) -> Any:
        """Runs in the process that loads. `fetch` reads and collates a list of indices."""
        return None

    def __setstate__(self, state: dict[str, Any]) -> None:
        accept_requests()  # A spawned loader worker has no patches.
        vars(self).update(state)

    def __getstate__(self) -> object:
        return vars(self) or {"is_empty": True}  # An empty state would skip `__setstate__`.


class Seeded(Request):
    """Asks for a batch whose random numbers follow from `key`."""

    def __init__(self, indices: object, key: tuple[int, ...]) -> None:
        self.indices = indices
        self.key = key

    def answer(self, fetch: Callable[[Any], Any], dataset: object, collator: object) -> Any:
        with randomness.seeded(*self.key):
            return fetch(self.indices)


def answer(fetch: Callable[[Any], Any], dataset: object, collator: object, request: object) -> Any:
    """Answers a Request, or fetches plain indices."""
    if isinstance(request, Request):
        return request.answer(fetch, dataset, collator)
    return fetch(request)


@functools.cache
def accept_requests() -> None:
    """Patches the fetcher of map-style data sets."""

    @TORCH.wrap("torch.utils.data._utils.fetch:_MapDatasetFetcher.fetch")
    def fetch(original: Original, fetcher: Any, request: object) -> Any:
        read = functools.partial(original, fetcher)
        return answer(read, fetcher.dataset, fetcher.collate_fn, request)
