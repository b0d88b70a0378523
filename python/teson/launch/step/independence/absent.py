"""Stops a worker that needs a value which only the leader has, such as a new function."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Hashable, Iterator
from functools import partial
from typing import Any

from teson.launch.state.census import Census, listed
from teson.launch.state.holders import Holder, Path
from teson.launch.state.values import leaves_of

from ..rounds import Workers
from .stand_ins import Opaque, present_value


def variable_of(holder: Holder, key: Hashable) -> Path:
    """Returns the path of the variable or attribute that encloses an entry."""
    while holder.parent and (not holder.has_attributes or leaves_of(holder.path())):
        holder, key = holder.parent, holder.key
    return *holder.path(), key


class _Absent(Opaque):
    __slots__ = ("_teson_read",)

    def __init__(self, read: Callable[[], Any]) -> None:
        object.__setattr__(self, "_teson_read", read)


class AbsentValues:
    """The variables that code on the leader has changed, and whose changes could not be sent."""

    def __init__(self, census: Census, workers: Workers) -> None:
        self._census = census
        self._workers = workers
        self._stale: dict[Path, tuple[str, object]] = {}  # each name, and this worker's value

    def add(self, path: Path) -> None:
        with contextlib.suppress(KeyError):
            holder = self._census.find(path[:-1])
            self._stale[path] = holder.name(path[-1]), present_value(holder, path[-1])

    def _places(self) -> Iterator[tuple[Holder, Hashable, str]]:
        """Also forgets the variables that this worker has assigned since."""
        for path, (name, value) in list(self._stale.items()):
            with contextlib.suppress(KeyError):
                holder = self._census.find(path[:-1])
                if present_value(holder, path[-1]) is value:
                    yield holder, path[-1], name
                else:
                    del self._stale[path]

    def check_leader(self) -> None:
        """A new leader would save, and go on from, values that lack its predecessor's changes."""
        if self._workers.leads and (list(self._places()) or self._stale):
            names = listed(name for name, _ in self._stale.values())
            self._stop(f"the main process has died, and only it had changed {names}")

    def _stop(self, problem: str, value: object = None) -> object:
        """Returns this worker's own `value` if the user accepts the problem."""
        self._stale = {}
        remedy = "Make that change in code that all workers run, without a rank guard"
        self._workers.stop_unless_accepted(f"{problem}. {remedy}")
        return value

    @contextlib.contextmanager
    def refusing(self) -> Iterator[None]:
        """Surrounds an item, which must not use these variables."""
        self.check_leader()
        placed = []
        for holder, key, name in list(self._places()):
            value = present_value(holder, key)
            problem = f"a microbatch uses `{name}`, which only the main process has changed"
            holder.assign(key, absent := _Absent(partial(self._stop, problem, value)))
            placed.append((holder, key, absent, value))
        try:
            yield
        finally:
            for holder, key, absent, value in placed:
                if present_value(holder, key) is absent:
                    holder.assign(key, value)
