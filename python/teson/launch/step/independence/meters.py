"""Proves in each round that no item has needed what an earlier item has changed.

A *meter* is a variable or a container that a call's items have changed before. While the items run
apart, every reference to it holds a stand-in (stand_ins.py). The round's result stands if no item
has read a stand-in, and nothing but meters has changed. Otherwise the round is computed again in
order, which shows the meters for the next round.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Hashable, Iterator

from teson.launch.state import holders
from teson.launch.state.census import Census, Place, Values, assign_all, recorded_at
from teson.launch.state.holders import MISSING, ORDER, WHOLE, Appended, Holder, Path, Table
from teson.launch.state.values import leaves_of

from .replay import PackedOperation, Replay
from .stand_ins import Recording, can_stand_in_for

# For a meter's path: what each item adds to its value or length, whether items read it as a
# counter, and the number of rounds in a row that it has made fail.
Known = dict[Path, tuple[int, bool, int]]
_FAILURES_MAX = 3  # A new counter takes two rounds: one for its change, and one for the read.
_METERS_MAX = 4096  # Beyond this, the script probably makes new ones, and all are learnt anew.


class Meters:
    """The meters of one round."""

    def __init__(
        self, census: Census, known: Known, is_exposed: Callable[[Holder, Hashable], bool]
    ) -> None:
        """A variable `is_exposed` if another thread can read it, and would fail on a stand-in."""
        self._census = census
        self._known = known
        self._is_exposed = is_exposed
        self._lasting = {
            path for path, (*_, failures) in known.items() if failures >= _FAILURES_MAX
        }
        self._covered: set[Place] = set()  # the meters for which all items have had stand-ins
        self.misread: set[Path] = set()  # those whose true values an item has needed

    @functools.cached_property
    def watched(self) -> dict[Path, list[Place]]:
        """The variables that get a stand-in, by meter. Delete it when the census is updated."""
        found = {path: self._references(path) for path in self._known if path not in self._lasting}
        return {path: places for path, places in found.items() if places}

    def _find(self, path: Path) -> Place | None:
        with contextlib.suppress(KeyError):
            return self._census.find(path[:-1]), path[-1]
        return None

    def _references(self, path: Path) -> list[Place]:
        """Returns all references to a meter, or none unless each can take a stand-in."""
        if not (place := self._find(path)):
            return []
        holder, key = place
        places = [place]
        if key == WHOLE:
            referrers = {holder.parent, *map(self._census.holders.get, holder.referrers)}
            owners = (each for each in referrers if each and each.parent)
            places = [(x, k) for x in owners for k, v in x.members().items() if v is holder.value]
        for owner, name in places:
            is_assignable = isinstance(owner, Table) or type(owner.value) is list
            if not (is_assignable and can_stand_in_for(owner.get(name))):
                return []
            if self._is_exposed(owner, name):
                return []
        return places if holders.can_undo(holder) else []

    @contextlib.contextmanager
    def standing_in(self, recording: Recording, number: int) -> Iterator[None]:
        """Surrounds the item of this `number`."""
        for path, places in self.watched.items():
            stride, is_counter, _ = self._known[path]
            for place in places:
                recording.place(path, place, number * stride, is_counter)
        try:
            yield
        finally:
            recording.end()

    def note_watched(self, by_item: list[list[Path]]) -> None:
        """Takes the meters for which each item has had stand-ins."""
        lists = [set(map(self._find, paths)) for paths in set(map(tuple, by_item))]
        self._covered = {place for place in set.intersection(*lists) if place}

    def replay(
        self, by_item: list[list[PackedOperation]], agree: Callable[[bool], list[bool]] | None
    ) -> bool:
        """Performs the items' operations, unless the items turn out to need their order.

        `agree` gathers the verdicts of all shards. Without it, the round is known to be valid."""
        replay = Replay(self._census)
        self.misread = set(filter(None, map(replay.perform, by_item)))
        others = (x for x in self._census.changed(False) if not self._is_exposed(x, WHOLE))
        changed = list(replay.touched.union(others))
        keys = (x.differences() if isinstance(x, Table) else [WHOLE] for x in changed)
        places = [(x, key) for x, each in zip(changed, keys) for key in each]
        places = [
            (x, key) for x, key in places if not (x.is_namespace and self._is_exposed(x, key))
        ]
        is_valid = not self.misread and all(map(self._is_covered, places))
        is_valid = not agree or all(agree(is_valid))
        if not is_valid:
            orders = [(each, ORDER) for each in changed if type(each) is Table]
            assign_all(recorded_at([*(x for x in places if holders.can_undo(x[0])), *orders]))
        self._census.accept(changed)
        for path in self.watched if is_valid else ():
            self._known[path] = *self._known[path][:2], 0
        return is_valid

    def _is_covered(self, place: Place) -> bool:
        holder, _ = place
        if place in self._covered or (holder, WHOLE) in self._covered:
            return True
        container = _enclosing(holder)
        return container is not None and self._is_covered((container, WHOLE))

    def learn(self, changes: Values, items: int) -> None:
        """Takes what so many `items` have changed in order, after they have failed apart."""
        if len(self._known) > _METERS_MAX:
            self._known.clear()
        found = {_meter_of(place, new): _growth(place, new) for place, new in changes.items()}
        culprits = {_meter_of(x, new) for x, new in changes.items() if not self._is_covered(x)}
        for path in self.misread - found.keys():  # Items may read what none of them changes.
            self._known.pop(path, None)
        for path, growth in found.items():
            stride, is_counter, failures = self._known.get(path, (0, False, 0))
            stride = stride if growth % items else growth // items
            # A counter that grows unevenly gets a stand-in again, since reads may be rare.
            is_counter ^= path in self.misread
            failures = failures + 1 if path in self.misread or path in culprits else 0
            if not leaves_of(path):
                self._known[path] = stride, is_counter, failures

    def lasting_among(self, changes: Values) -> list[Place]:
        """Returns the changes that have made so many rounds fail that no more are tried."""
        if not self._lasting:
            return []
        return [place for place, new in changes.items() if _meter_of(place, new) in self._lasting]


def _enclosing(holder: Holder) -> Holder | None:
    """Returns the container that has the only reference to another container or an array."""
    parent = holder.parent
    if holder.has_attributes or parent is None or parent.has_attributes or not parent.parent:
        return None
    return parent if holder.referrers <= {id(parent.value)} else None


def _meter_of(place: Place, new: object) -> Path:
    """An entry that a name leads to is a meter of its own. Any other belongs to its container."""
    holder, key = place
    is_named = type(key) is str and key not in (WHOLE, ORDER) and holder.size() <= holders.LONG
    stays = new is not MISSING and holder.get(key) is not MISSING
    if holder.has_attributes or (is_named and stays):
        return *holder.path(), key
    while type(holder.key) is not str and (container := _enclosing(holder)):
        holder = container
    return *holder.path(), WHOLE


def _growth(place: Place, new: object) -> int:
    holder, key = place
    old = holder.get(key)
    if type(new) is Appended:
        return len(new.tail)
    if key == WHOLE and type(new) is list:
        return len(new) - len(old)
    return new - old if type(new) is int and type(old) is int else 0
