"""Starts a pass over a loader: from the beginning, at a cursor, or with restored workers.

A *cursor* is a `state_dict` of the loader or its data set, which says how far a pass has got.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from typing import Any

from teson.launch import StateDict
from teson.launch.compat import Original
from teson.launch.runtime import randomness

from .persistent_workers import WorkerProbe
from .streams import is_stream, load_state, note_pass


class PassStarter:
    """Begins the passes of one of torch's or torchdata's loaders."""

    def __init__(self, loader: Callable[[], Any], iterate: Original) -> None:
        """`loader` is a weak reference, and `iterate` the loader's original `__iter__`."""
        self._loader = loader
        self._iterate = iterate
        self.is_kept = False  # whether the script has passed the loader to `job.keep`
        self._has_cursor = False  # whether the next pass begins at a cursor
        # `worker_states` has the persistent workers' states at the start of the latest pass.
        self.worker_states: list[bytes] | None = None
        # `first_random` is the random state from which the persistent workers got their seeds.
        self.first_random: randomness.State | None = None
        # If it is set, `adopt` returns what takes the place of the loader's own iterator.
        self.adopt: Callable[[Any], Any] | None = None
        self._probes = weakref.WeakKeyDictionary[object, WorkerProbe]()  # by the loader's iterator

    def stateful_source(self) -> Any:
        """Returns the loader or data set whose `state_dict` tells how far a pass has got, or None.

        Such a state lacks the random state of loader workers. With loader workers, the state is
        therefore trusted only if the script keeps the loader."""
        loader = self._loader()
        if hasattr(loader, "load_state_dict"):
            return loader if self.is_kept or not loader.num_workers else None
        return loader.dataset if is_stream(loader.dataset) and not loader.num_workers else None

    def load_cursor(self, cursor: StateDict) -> None:
        """Makes only the next pass begin at `cursor`, a `state_dict` of `stateful_source`."""
        load_state(self.stateful_source(), cursor)
        self._has_cursor = bool(cursor)

    def is_primed(self) -> bool:
        """Whether `state_dict` or `load_state_dict` has set up torchdata's next pass."""
        return self.has_begun_early() or bool(vars(self._loader()).get("next_iter_state"))

    def has_begun_early(self) -> bool:
        """Whether torchdata has begun the next pass, since the script has asked for its state."""
        return bool(vars(self._loader()).get("_initial_iter_for_state_dict"))

    def unprime(self) -> None:
        """Undoes the setup that `is_primed` detects, so that the next pass starts afresh."""
        if self.is_primed():
            self._loader().next_iter_state = None
            self.restart_workers(None)

    def start(self, states: list[bytes] | None = None) -> Any:
        """Returns the iterator of a new pass. New persistent workers get `states`."""
        iterator = self._start(states)
        return self.adopt(iterator) if self.adopt else iterator

    def _start(self, states: list[bytes] | None) -> Any:
        loader = self._loader()
        has_cursor = self._has_cursor
        self._has_cursor = False
        note_pass(loader.dataset, has_cursor)
        if not loader.persistent_workers:
            return self._iterate(loader)
        # An iterator that torchdata's `state_dict` has made has no probe.
        if loader._iterator is not None:
            probe = self._probes.get(loader._iterator)
            iterator = self._iterate(loader)
            self.worker_states = probe.collect() if probe else None
            return iterator

        # This pass starts the persistent workers, which take the probe with them.
        self.first_random = randomness.get_state()
        self.worker_states = None
        initialize = loader.worker_init_fn
        probe = WorkerProbe(loader, states, has_cursor)
        loader.worker_init_fn = probe
        loaded = vars(loader).get("next_iter_state") or {}
        try:
            iterator = self._iterate(loader)
            self._probes[iterator] = probe
            if loaded.get("_iterator_finished"):  # torchdata has begun the workers' second pass.
                probe.collect()
            return iterator
        finally:
            loader.worker_init_fn = initialize

    def restart_workers(self, states: list[bytes] | None) -> None:
        """Makes the next pass begin with new workers, which have `states` if any are given."""
        self._loader()._iterator = None
        self._loader()._initial_iter_for_state_dict = False
        if states:
            self.start_as_at_first(states)

    def start_as_at_first(self, states: list[bytes] | None = None) -> Any:
        """Starts a pass without drawing from the global random number generators.

        Persistent workers get the seeds that they had in the loader's first pass."""
        with randomness.seeded():
            randomness.set_state(self.first_random or randomness.get_state())
            return self.start(states)
