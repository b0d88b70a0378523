"""Translates keys such as `id(parameter)`, which mean nothing to a restarted worker."""

from __future__ import annotations

from contextlib import suppress

from teson.launch.state.census import Census
from teson.launch.state.holders import MISSING, WHOLE, Path, Table
from teson.launch.state.values import leaves_of

# The tuple has the path of a dict or set, and the path of the object behind each `id` key.
Addresses = tuple[Path, dict[int, Path]]


def save_addresses(census: Census) -> list[Addresses]:
    """Returns the dicts and sets whose keys are the ids of objects in the census."""
    found = []
    for holder in census.holders.values():
        if type(holder) is Table or type(holder.value) is set:
            keys = holder.recorded if type(holder) is Table else holder.value
            if type(next(iter(keys), None)) is int and (known := census.holders.keys() & keys):
                found.append((holder.path(), {key: census.holders[key].path() for key in known}))
    # A path with an object as a key cannot be sent.
    return [each for each in found if not leaves_of(each)]


def load_addresses(census: Census, saved: list[Addresses]) -> None:
    """Replaces the ids that came from a checkpoint with the ids of this process's objects."""
    for path, objects in saved:
        with suppress(KeyError):  # The census already warns of a lost object.
            holder = census.find(path)
            own = {old: id(census.find(each).value) for old, each in objects.items()}
            if not isinstance(holder, Table):
                holder.assign(WHOLE, [own.get(each, each) for each in holder.value])
                continue
            entries = holder.read()
            for key in entries:
                holder.assign(key, MISSING)
            for key, value in entries.items():
                holder.assign(own.get(key, key), value)
