"""Merges the saved state with what an edited constructor has made.

What a call has changed keeps its saved value. Anything else takes the constructor's new value if
the user has accepted changes, and is otherwise restored and named.
"""

from __future__ import annotations

from typing import Any

from teson.launch.graph import kinds
from teson.launch.graph.constants import are_same, is_immutable
from teson.launch.graph.kinds import Table
from teson.launch.graph.originals import Name, Original, parts_of, step_of
from teson.launch.graph.reader import ABSENT
from teson.launch.state.stamps import is_clock

from .originals import Changed, text_of


class Edits:
    def __init__(self, applies: bool) -> None:
        self.applies = applies
        self.phrases: list[str] = []  # for the user
        self.dropped: set[Name] = set()  # the places whose ABSENT value was not needed
        self._changed: set[Name] = set()  # the originals in or below which a call has written

    def note_changed(self, name: Name) -> None:
        self._changed.update(name[:length] for length in range(len(name) + 1))

    def note_arrays(self, edited: list[Name], saved: list[tuple[int, Name, int | None]]) -> None:
        self.phrases += (f"{text_of(name)} has changed" for name in edited)
        for _, name, unchanged_digest in saved:
            if unchanged_digest is None:
                self.note_changed(name)

    def merge(
        self, original: Original, attributes: Table, contents: Any, changed: tuple[Any, Any]
    ) -> tuple[Table, Any]:
        """Returns the attributes and contents that an original is to get. None keeps its contents.

        The original's record of the constructor's values is updated, so that this worker's own
        checkpoints tell the same changes."""
        value = original.get()
        live_attributes, live = parts_of(value)
        merged = self._merge_table(original, live_attributes, attributes, changed[0], True)
        if type(contents) is dict:
            return merged, self._merge_table(original, live, contents, changed[1], False)
        if changed[1]:
            original.contents = Changed(original.contents)
        elif _differ(value, live, contents):
            self.phrases.append(f"{text_of(original.name)} has changed")
            if self.applies:
                return merged, None
            original.contents = contents if all(map(is_immutable, contents)) else Changed()
        return merged, contents

    def _merge_table(
        self, original: Original, live: Table, saved: Table, keys: list[Any], is_attributes: bool
    ) -> Table:
        first = original.attributes if is_attributes else original.contents
        changed = set(keys)
        first.update({key: Changed(first.get(key, ABSENT)) for key in keys})
        merged = {}
        for key in saved | live:
            value = old = saved.get(key, ABSENT)
            new = live.get(key, ABSENT)
            if key in changed:
                if old is ABSENT and key in saved:
                    value = new
            elif old is ABSENT or not are_same(old, new):
                place = *original.name, f".{key}" if is_attributes else step_of(key)
                if old is ABSENT and (key in saved or is_attributes):  # New attributes are free.
                    self.dropped.add(place)
                    value = new
                elif self._takes_new(place, old, new):
                    value = new
                elif old is ABSENT:
                    first.pop(key, None)
                else:
                    first[key] = old if is_immutable(old) else Changed()
            if value is not ABSENT:
                merged[key] = value
        return merged

    def _takes_new(self, place: Name, old: object, new: object) -> bool:
        if is_clock(new) or place in self._changed:
            return False
        # A string may be a secret.
        is_shown = all(type(each) in (bool, int, float) for each in (old, new))
        values = f" from {old} to {new}" if is_shown else ""
        self.phrases.append(f"{text_of(place)} has changed{values}")
        return self.applies


def _differ(value: object, live: list[Any], saved: list[Any]) -> bool:
    if isinstance(value, kinds.GENERATORS):  # An unseeded one differs in each process.
        return False
    if isinstance(value, set):
        return set(live[2:]) != set(saved[2:])
    return not are_same(tuple(live), tuple(saved))
