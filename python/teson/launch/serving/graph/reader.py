"""Gives an actor its saved attributes, merged with what an edited constructor has made."""

from __future__ import annotations

from typing import Any

from teson.launch import Refusal, StateDict
from teson.launch.graph.originals import Name
from teson.launch.graph.reader import GraphReader
from teson.launch.graph.writer import Record

from .edits import Edits
from .originals import ActorOriginals, text_of


class ActorReader(GraphReader):
    _originals: ActorOriginals

    def __init__(self, saved: StateDict, originals: ActorOriginals, applies_edits: bool) -> None:
        super().__init__(saved, originals, applies_edits)
        self.edits = Edits(applies_edits)

    def load(self) -> list[Any]:
        roots = super().load()
        lost = [name for name in self._missing if name not in self.edits.dropped]
        if lost and not self.edits.applies:
            raise Refusal(
                f"the actor's state refers to `{text_of(lost[0])}`, which its constructor no "
                "longer makes. Undo that edit, or give options=['--accept-changes']"
            )
        self.edits.phrases += (f"{text_of(name)} is gone" for name in lost)
        return roots

    def _fill_all(self, records: list[Record]) -> None:
        self.edits.note_arrays(self._memory.edited, self._saved["memory"]["originals"])
        for found, _, _, changed in records:
            if found[4] is not None and (changed is None or any(changed)):
                self.edits.note_changed(found[4])
        super()._fill_all(records)

    def _fill(self, record: Record) -> None:
        found, attributes, contents, changed = record
        if changed and (original := self._originals.of(self._made[found[1]])):
            attributes, contents = self.edits.merge(original, attributes, contents, changed)
        super()._fill((found, attributes, contents, changed))

    def _load_iterator(self, name: Name) -> object:
        iterator = self._originals.follow(name)
        return self._load_opaque(name) if iterator is None else iterator
