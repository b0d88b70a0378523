"""Records how a script changes a map-style data set between batches, as a curriculum does.

A restarted worker rereads the running pass before it loads the saved state. Each batch must then
see the numbers that the data set had at the time. A collator's numbers are on the pass's tape.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from .dealing.makers import MakerSettings

_NUMBERS = (bool, int, float)
_ENTRIES_MAX = 64  # The batches before so many changes are discarded in any case.
Log = dict[int, dict[str, float]]  # the changed numbers by path, from a call of a pass on


class DataSchedule:
    """The script's changes to one loader's data set."""

    def __init__(self, dataset: object) -> None:
        self._settings = MakerSettings({type(dataset).__name__: dataset})
        self._left = self._settings.snapshot()  # as the last batch has left them
        self._numbers: dict[str, float] = {}
        self.unrecorded: set[str] = set()  # the changes within a pass that a restart lacks

    @contextmanager
    def recording(self, log: Log, call: int, is_first: bool, has_workers: bool) -> Iterator[None]:
        """Surrounds the reading of a batch, which `is_first` in its pass or not."""
        changes = self._settings.changes_since(self._left)
        numbers = {path: new for path, new in changes.items() if type(new) in _NUMBERS}
        if not is_first:  # Loader workers have copied the data set by then.
            self.unrecorded.update(changes.keys() - (() if has_workers else numbers))
        self._numbers |= numbers
        if self._numbers and (numbers or is_first) and not has_workers:
            log[call] = self._numbers.copy()
            if len(log) > _ENTRIES_MAX:
                del log[min(log)]
        with self._reading({}):
            yield

    @contextmanager
    def replaying(self, log: Log, call: int) -> Iterator[None]:
        """Surrounds the rereading of a batch."""
        earlier = [each for each in log if each <= call]
        with self._reading(log[max(earlier)] if earlier else {}):
            yield

    @contextmanager
    def _reading(self, numbers: dict[str, float]) -> Iterator[None]:
        try:
            with self._settings.as_of(self._settings.snapshot_with(numbers) if numbers else None):
                yield
        finally:
            self._left = self._settings.snapshot()
