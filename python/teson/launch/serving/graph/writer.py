"""Pickles an actor's attributes, and notes which of them calls have changed."""

from __future__ import annotations

import os
from typing import Any

from teson.launch import ProcessRole
from teson.launch.data.loaders import LoaderPass
from teson.launch.data.tape import TapedIterator
from teson.launch.graph import constants
from teson.launch.graph.kinds import Table
from teson.launch.graph.originals import Name, Original, Originals, Role, members_of, parts_of
from teson.launch.graph.writer import GraphWriter, Id, Record, Unsavable, Written
from teson.launch.state import secrets
from teson.launch.state.holders import is_unwatched
from teson.launch.state.variables import ATOMS

from .originals import ActorOriginals, text_of


def is_resource(value: object, originals: Originals) -> bool:
    """Whether a call has made a client, a logger or the like, which each process makes for itself.

    An original's attribute may hold one. A restart gives that attribute the constructor's value."""
    cls = type(value)
    if cls in ATOMS or originals.of(value) or issubclass(cls, (TapedIterator, ProcessRole)):
        return False
    return is_unwatched(value) and not originals.may_create(cls)


class ActorWriter(GraphWriter):
    _originals: ActorOriginals

    def __init__(self, originals: ActorOriginals) -> None:
        super().__init__(originals)
        self._variables: dict[str, str] = {}
        self.tokens: list[str] = []  # the attributes that are left out, as a server's tokens

    def write_actor(self) -> None:
        """Raises Unsavable."""
        self._variables = secrets.secret_variables()
        self.write(self._originals.actor)
        self.write([each for each in self._originals.reachable_data() if id(each) not in self._ids])

    def check(self, value: object) -> None:
        """Raises Unsavable for a value, at a cost that does not grow with the originals."""
        self._enters_originals = False
        self.write(value)

    def _describe(self, value: Any, original: Original | None) -> Id:
        if issubclass(type(value), TapedIterator):
            return "iterator", self._place_of(value, original)
        return super()._describe(value, original)

    def _place_of(self, iterator: object, original: Original | None) -> Name:
        """data/sources.py restores an iterator only in a place that the constructor has made."""
        if original and self._originals.follow(original.name) is iterator:
            return original.name
        for holder in self._originals.by_name.values() if type(iterator) is LoaderPass else ():
            if holder.role == Role.FILLED and (container := holder.get()) is not None:
                attributes, contents = parts_of(container)
                attributes = {key: attributes.get(key) for key in holder.attributes}
                for step, item in members_of(container, attributes, contents):
                    if item is iterator and self._originals.follow(holder.name) is container:
                        return *holder.name, step
        raise Unsavable(iterator)

    def _record(self, found: Id, value: Any) -> Record:
        original = self._originals.of(value)
        if original and original.role == Role.STATEFUL:
            return found, None, value.state_dict(), None
        attributes, contents = parts_of(value)
        changed = None
        if original:
            changed_attributes = _changed(original.attributes, attributes)
            changed = changed_attributes, _changed(original.contents, contents)
            for key in changed_attributes:
                if is_resource(attributes.get(key), self._originals):
                    attributes[key] = Written(("absent",))
            if not original.is_in_bulk:
                self._leave_out_secrets(original, attributes, changed[0], is_attributes=True)
            if not original.is_in_bulk and type(contents) is dict:
                self._leave_out_secrets(original, contents, changed[1], is_attributes=False)
        for key, item in attributes.items():
            if type(item) in (str, bytes):
                attributes[key] = self._with_variables(item)
        return found, attributes, contents, changed

    def _leave_out_secrets(
        self, original: Original, entries: Table, changed: Any, is_attributes: bool
    ) -> None:
        """A restarted worker keeps the secret that its own constructor has got."""
        changed = set(changed)
        for key, item in entries.items():
            if type(item) not in (str, bytes) or (key in changed and not is_attributes):
                continue
            is_token = secrets.is_from_server(item)
            if is_token or (key not in changed and self._with_variables(item) is not item):
                entries[key] = Written(("absent",))
            if is_token and key in changed:
                self.tokens.append(text_of((*original.name, f".{key}")))

    def _with_variables(self, text: str | bytes) -> object:
        decoded = os.fsdecode(text)
        for name, value in self._variables.items():
            if value in decoded:
                return Written(("environment", name, decoded.split(value), type(text) is bytes))
        return text


def _changed(first: Any, present: Any) -> Any:
    """Returns the keys at which two dicts differ, or else whether two lists differ."""
    if type(present) is not dict:
        return type(first) is not list or not constants.are_same(tuple(first), tuple(present))
    keys = [key for key in first if key not in present]
    return keys + [
        key
        for key, item in present.items()
        if key not in first or not constants.are_same(first[key], item)
    ]
