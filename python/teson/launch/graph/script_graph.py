"""Saves a script's kept data and its found state as one graph, so that they can share objects."""

from __future__ import annotations

import contextlib
import io
from collections.abc import Hashable, Iterable, Iterator
from typing import Any

from teson.launch import Refusal, StateDict
from teson.launch.state.census import Census, Place
from teson.launch.state.found_state import Found, FoundState
from teson.launch.state.holders import MISSING, WHOLE, Holder, Table
from teson.launch.state.packing import Packed, Packer, Unpacker
from teson.launch.state.registry import StateRegistry
from teson.launch.state.values import memory_of

from . import kept_data, kinds, tables
from .kept_data import DataPath
from .reader import ABSENT
from .script_originals import ScriptOriginals
from .script_reader import EarlyReader, ScriptReader
from .script_writer import GraphPacker, is_scripts_own

# The census sees no change in these, so the script's own are saved in any case.
_UNSEEN = (*kinds.FOR_THREADS, io.StringIO)


class _GraphUnpacker(Unpacker):
    def __init__(self, census: Census, roots: list[object], sharing: set[int]) -> None:
        super().__init__(census)
        self._roots = {number: root for number, root in enumerate(roots) if root is not ABSENT}
        self.shared = {id(root) for number, root in self._roots.items() if number in sharing}

    def _build(self, kind: str, head: Any = MISSING, body: Any = None, *options: Any) -> Any:
        if kind in ("graph", "filled"):
            return self._roots[head]
        if kind == "pandas":
            return tables.build(*self.unpack(head))
        return super()._build(kind, head, body, *options)


class ScriptGraph(FoundState):
    """Found state whose values are roots of a graph. Format 3 has no graph, and is read too."""

    def __init__(self, census: Census, registry: StateRegistry) -> None:
        super().__init__(census, registry)
        self.originals = ScriptOriginals(census, registry)
        self.goal: StateDict | None = None  # the graph that goes with the state to be loaded
        self._packer: GraphPacker | None = None  # during a save
        # During a load: the ids of the roots that share an object with others, and the places that
        # this worker has changed on its way.
        self._shared: set[int] = set()
        self._touched: set[Place] = set()

    def enter_outermost_loop(self) -> None:
        super().enter_outermost_loop()
        self.originals.note(only_new=False)

    def enter_inner_loop(self, loop: str) -> None:
        super().enter_inner_loop(loop)
        self.originals.note(only_new=True)

    def kept_paths(self) -> list[DataPath]:
        """Returns the paths of the kept data that a checkpoint would hold in its graph."""
        originals = ScriptOriginals(self._census, self._registry)  # No loop may have begun.
        originals.note(only_new=False)
        return GraphPacker(self._census, self._registry, originals, bytes_max=0).kept_paths

    def save(self) -> Found:
        try:
            return super().save()
        finally:
            self._packer = None  # It keeps objects alive.

    def save_with_graph(self) -> tuple[Found, StateDict]:
        found = super().save()
        packer = self._packer
        self._packer = None
        assert packer
        return found, packer.result()

    def _unwatched_parts(self, holder: Holder) -> Iterable[tuple[Hashable, object]]:
        if tables.is_table(holder.value):
            return [(WHOLE, tables.parts_of(holder.value))]
        return super()._unwatched_parts(holder)

    def _new_packer(self) -> Packer:
        self._packer = GraphPacker(self._census, self._registry, self.originals, self.bytes_max)
        self._in_graph = self._packer.kept_ids
        return self._packer

    def _unkept_changes(self) -> Iterator[tuple[Holder, Hashable, Any]]:
        packer = self._packer
        assert packer
        changes = [
            (holder, key, value)
            for holder, key, value in (*self._unseen(packer), *super()._unkept_changes())
            if id(holder.value) not in self._in_graph
            and memory_of(holder.value) not in packer.kept_memory
        ]
        packer.filled = {id(holder.value) for holder, _, _ in changes if packer.fills(holder)}
        return iter(changes)

    def _unseen(self, packer: GraphPacker) -> Iterator[tuple[Holder, Hashable, Any]]:
        for holder in self._census.holders.values():
            if issubclass(type(holder.value), _UNSEEN) and not holder.is_saved_whole:
                is_own = is_scripts_own(holder) and self.originals.of(holder.value)
                if is_own and packer.fills(holder):
                    yield holder, WHOLE, holder.value

    def load(self, found: Found, within: object = None) -> list[str]:
        if not self.goal:
            return super().load(found, within)
        holders = self._census.holders.values()
        self._touched = {(holder, key) for holder in holders for key in holder.changes}
        changed = self._census.changed(is_thorough=False)
        self._touched.update((each, key) for each in changed for key in each.differences())
        try:
            return super().load(found, within)
        finally:
            self._shared = set()
            self._touched = set()

    def _new_unpacker(self, found: Found, inside: set[Holder] | None) -> Unpacker:
        if not self.goal:
            return super()._new_unpacker(found, inside)
        if inside is None:
            roots = self._load_graph(self.goal)
        else:
            roots = self._load_early(self.goal, found, inside)
        unpacker = _GraphUnpacker(self._census, roots, set(self.goal["sharing"]))
        self._shared = unpacker.shared
        return unpacker

    def _assign(self, holder: Holder, key: Hashable, value: object) -> None:
        """An equal object that this worker has made on its way stays: a generator may hold it."""
        if key == WHOLE and value is holder.value and type(holder) is not Table:
            return  # The graph has filled it.
        if tables.is_table(holder.value):
            holder.value.__init__(value)
        elif id(value) in self._shared and (holder, key) not in self._touched:
            holder.assign(key, value)
        else:
            super()._assign(holder, key, value)

    def _load_graph(self, graph: StateDict) -> list[object]:
        """Restores the kept data, and returns all roots."""
        roots = ScriptReader(graph, self.originals).load()
        for path, value in zip(graph["kept"], roots):
            if value is ABSENT:
                raise Refusal(
                    f"{path[0]} was saved with a class or a function that the script no longer "
                    f"has. Undo that edit, or {self._registry.remedy}"
                )
            kept_data.load_data(self._registry, path, value)
        self._census.update()
        return roots

    def _load_early(self, graph: StateDict, found: Found, inside: set[Holder]) -> list[object]:
        """Returns the roots without restoring the kept data, if these holders may need a root."""
        entries: dict[int, Packed] = {}
        for _, path, _, packed in found.values:
            with contextlib.suppress(KeyError):
                if type(packed) is tuple and (holder := self._census.find(path)) in inside:
                    entries[id(holder.value)] = packed
        filled = {number for number, packed in entries.items() if packed[0] == "filled"}
        return EarlyReader(graph, self.originals, filled).load() if entries else []
