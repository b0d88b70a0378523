"""Loads the graph of a launched script's kept data and found state."""

from __future__ import annotations

from collections.abc import Container, Iterator
from typing import Any

from teson.launch import Refusal, StateDict
from teson.launch.state.census import runs_in_threads

from . import kinds
from .memory import Memory
from .originals import Name, Role
from .reader import ABSENT, GraphReader
from .script_originals import ScriptOriginals
from .writer import Id, Record


class ScriptReader(GraphReader):
    """A root becomes ABSENT if it needs an object, a class or a variable that this worker lacks."""

    def __init__(self, saved: StateDict, originals: ScriptOriginals) -> None:
        super().__init__(saved, originals)
        self._is_broken = False

    def _roots(self) -> Iterator[tuple[Any, list[Record]]]:
        for root, records in super()._roots():
            if self._is_broken:
                self._made.update((found[1], ABSENT) for found, *_ in records)
                root = ABSENT
            self._is_broken = False
            yield root, records

    def _load_object(self, class_name: str | None, variant: str, name: Name | None) -> object:
        value = super()._load_object(class_name, variant, name)
        is_in_use = name and issubclass(type(value), kinds.FOR_THREADS) and runs_in_threads()
        return ABSENT if is_in_use else value

    def _resolve(self, found: Id) -> object:
        try:
            value = super()._resolve(found)
        except (ImportError, Refusal, ValueError):
            value = ABSENT
            if type(found[1]) is int:
                self._made[found[1]] = ABSENT
        self._is_broken |= value is ABSENT
        return value


class EarlyReader(ScriptReader):
    """Makes the graph's new objects, but changes only the originals whose ids it is given."""

    def __init__(self, saved: StateDict, originals: ScriptOriginals, ids: Container[int]) -> None:
        super().__init__(saved, originals)
        self._filled = ids

    def _load_memory(self) -> Memory:
        saved = self._saved["memory"]
        blocks = [(data, misalignment, None) for data, misalignment, _ in saved["blocks"]]
        return Memory(saved | {"blocks": blocks}, self._originals, applies_edits=False)

    def _fill(self, record: Record) -> None:
        found = record[0]
        value = self._made[found[1]]
        if id(value) in self._filled or value is not self._original(found[4], Role.FILLED):
            super()._fill(record)

    def _load_array(
        self, index: int, layout: Any, is_trained: bool, name: Name | None, has_moved: bool
    ) -> object:
        live = self._original(name, Role.ARRAY)
        return super()._load_array(index, layout, is_trained, None, False) if live is None else live

    def _load_sharded(self, index: int, name: Name | None) -> object:
        live = self._original(name, Role.ARRAY)
        return super()._load_sharded(index, None) if live is None else live
