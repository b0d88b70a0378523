"""The state around a script's loops that it has not kept: restored if possible, or else named."""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any

from teson.launch.data.sources import DataSources, Progress
from teson.launch.state.lost_state import LostState, Stamps
from teson.launch.state.registry import StateRegistry

from .loop_scope import LoopScope
from .rounds import Workers

_TIME_SHARE = 0.002  # of the run, for looking at unsaved variables


class Surroundings:
    """Data sources are restored, and other variables are watched."""

    def __init__(self, workers: Workers, registry: StateRegistry, progress: Progress) -> None:
        self._workers, self._registry = workers, registry
        self.sources = DataSources(registry, progress)
        self._lost = LostState(registry, self.sources.covered, workers.warn)
        self._scopes: list[LoopScope] = []
        self._initial: Stamps = {}  # at the first loop, up to which all workers run the same code
        self._next_look = 0.0

    @contextmanager
    def entering(self, scope: LoopScope, iterable: Iterable[Any]) -> Iterator[Iterable[Any]]:
        """Surrounds a loop, and yields what it is to iterate over."""
        self._scopes.append(scope)
        try:
            iterable = self.sources.adopt(scope.variables(), scope.source.temporaries, iterable)
            self._initial = self._initial or self._lost.stamps(scope.variables(), ())
            yield iterable
        finally:
            self._scopes.remove(scope)

    def save_exit(self, scope: LoopScope) -> Any:
        """Returns what the code after a finished loop needs on a worker that skips the loop."""
        kept = list(self._registry.objects.values())
        return self.sources.random_state(), scope.save_results(kept)

    def load_exit(self, scope: LoopScope, saved: Any) -> None:
        """Restores a result of `save_exit`."""
        if saved[0]:
            self.sources.set_random_state(saved[0])
        scope.load_results(saved[1], self._workers.device)

    def watch(self) -> None:
        """Looks for changes of unsaved variables, at as many iterations as is cheap."""
        step, start = self._workers.step, time.monotonic()
        is_due = start >= self._next_look or step & (step - 1) == 0
        if self._workers.leads and (is_due or self._scopes[-1].stamps is None):
            self._look()
            self._next_look = start + (time.monotonic() - start) / _TIME_SHARE

    def _look(self) -> Stamps:
        scope = self._scopes[-1]
        now = self._lost.stamps(scope.variables(), scope.source.temporaries)
        if scope.stamps and self._workers.leads:
            self._lost.report_changes(scope.stamps, now, scope.source.carried, self._workers.step)
        scope.stamps = now
        return now

    def save(self) -> dict[str, Any]:
        """Returns the data sources, and stamps of the unsaved variables that have changed."""
        stamps = {path: x for path, x in self._look().items() if x != self._initial.get(path)}
        return {"sources": self.sources.save(self._scopes[-1].variables()), "unsaved": stamps}

    def check(self, saved: dict[str, Any], failed: list[str]) -> None:
        """Names the variables that differ from the `saved` ones, and the sources that `failed`."""
        # Temporaries of an outer loop may be assigned only after the inner one.
        later = {name for scope in self._scopes for name in scope.source.temporaries}
        for path, now in self._look().items():
            is_pending = path in later and now == self._initial.get(path)
            is_unused = is_pending or path in self._scopes[-1].source.unrelated
            if saved["unsaved"].get(path, now) != now and not is_unused:
                failed.append(path)
        self._lost.report_lost(failed, self._workers.step)
