"""Restores what a loader's persistent workers carry from one epoch to the next."""

from __future__ import annotations

import torch
from torch.utils.data import DataLoader

from teson.launch.compat import TORCH, Original
from teson.launch.runtime import randomness
from teson.launch.state.values import ValueWriter, from_bytes

from .pipeline import Pipeline
from .streams import note_pass


class WorkerProbe:
    """A `worker_init_fn` with which each loader worker reports its state as a later pass begins.

    If `states` from `collect` are given, the loader workers load these states as they begin their
    second pass."""

    def __init__(
        self, loader: DataLoader[object], states: list[bytes] | None, has_cursor: bool
    ) -> None:
        self._initialize = loader.worker_init_fn
        self._count = loader.num_workers
        # A full pipe must not block a report, since torchdata's `iter` waits for the workers.
        self._queue = (loader.multiprocessing_context or torch.multiprocessing).Queue()
        self._states = states
        self._has_cursor = has_cursor

    def collect(self) -> list[bytes]:
        """Waits for each loader worker's state, and returns them in the workers' order.

        If a worker dies, torch's handler of SIGCHLD ends the wait."""
        return [state for _, state in sorted(self._queue.get() for _ in range(self._count))]

    def __call__(self, worker: int) -> None:
        """Runs in the loader's worker process, where torch makes a new fetcher for each pass."""
        pipeline = Pipeline()
        is_first = True

        @TORCH.wrap("torch.utils.data.dataloader:_DatasetKind.create_fetcher")
        def begin_pass(
            create: Original, kind: int, dataset: object, batches: bool, *others: object
        ) -> object:
            nonlocal is_first
            info = torch.utils.data.get_worker_info()
            if info and dataset is info.dataset:  # A loader nested in the data set is skipped.
                pipeline.search(dataset, collate_fn=others[0])
                note_pass(dataset, is_first and self._has_cursor)
                if not is_first:
                    self._exchange(worker, pipeline)
                is_first = False
            return create(kind, dataset, batches, *others)

        if self._initialize:
            self._initialize(worker)

    def _exchange(self, worker: int, pipeline: Pipeline) -> None:
        """Loads this worker's saved state if one is pending, and then reports its state."""
        if self._states and len(self._states) == self._count:
            random_state, state = from_bytes(self._states[worker], torch.device("cpu"))
            randomness.set_state(random_state)
            pipeline.rewind(state)
        self._states = None
        report = ValueWriter((randomness.get_state(), pipeline.state()), "a loader's state")
        self._queue.put((worker, report.to_bytes()))
