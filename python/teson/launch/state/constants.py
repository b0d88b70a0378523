"""Finds hyperparameters that the user has edited, which loading a checkpoint would overwrite."""

from __future__ import annotations

from teson.launch.compat import DURATIONS

from .census import Census, Place
from .stamps import is_clock
from .values import digest


class Constants:
    """Tracks *constants*: kept objects' numbers that the run never changes, like weight decay."""

    def __init__(self, census: Census) -> None:
        self._census = census
        self._first: dict[str, float] = {}  # the script's own values, by name

    def _numbers(self) -> dict[str, Place]:
        """Returns the kept objects' ints and floats by name, except in dormant holders."""
        found = {}
        roots = self._census.find(()).children.values()
        pending = [each for each in roots if not each.is_namespace]
        for holder in pending:
            pending += (each for each in holder.children.values() if not each.is_dormant)
            for key, value in holder.members().items():
                if type(value) in (int, float) and key not in DURATIONS:
                    found[holder.name(key)] = holder, key
        return found

    def note(self) -> None:
        """Records the values that the script has set. This method is called as a loop begins."""
        for name, (holder, key) in self._numbers().items():
            self._first.setdefault(name, holder.get(key))

    def forget(self) -> None:
        """Drops the noted values, since the next training has other objects of the same names."""
        self._first.clear()

    def save(self) -> list[int]:
        """Returns checksums of the constants' names, of which a large model has thousands."""
        return [
            digest(name)
            for name, (holder, key) in self._numbers().items()
            if holder.get(key) == self._first.get(name) and not holder.owner().is_saved_whole
        ]

    def settle(self, constants: set[int], applies: bool) -> list[str]:
        """After a load, returns a phrase for each constant to which the script gives a new value.

        `constants` comes from `save`. If `applies` is true, the new values replace the loaded
        values."""
        edits = []
        for name, (holder, key) in self._numbers().items():
            saved = holder.get(key)
            given = self._first.get(name, saved)
            if given == saved or is_clock(given) or digest(name) not in constants:
                continue
            edits.append(f"{name} has changed from {saved} to {given}")
            if not applies:
                self._first[name] = saved
                continue
            holder.assign(key, given)
            if key == "initial_lr" and saved:  # A scheduler has derived `lr` from `initial_lr`.
                holder.assign("lr", holder.get("lr") * given / saved)
        return edits
