"""Pickles a launched script's kept data and found state as one graph."""

from __future__ import annotations

import contextlib
import enum
import io
import math
import os
import types
from collections.abc import Container
from typing import Any, NamedTuple

import torch

from teson.launch import ProcessRole, StateDict
from teson.launch.state import secrets
from teson.launch.state.census import Census, runs_in_threads
from teson.launch.state.holders import MEMBERS_MAX, MISSING, WHOLE, Cursor, Holder
from teson.launch.state.packing import Credential, NotData, Packed, Packer, TooLarge
from teson.launch.state.registry import StateRegistry
from teson.launch.state.values import leaves_of, memory_of
from teson.launch.state.variables import ATOMS, is_user_object
from teson.launch.tensor.elements import is_ordinary
from teson.launch.tensor.sharded_tensor import ShardedTensor

from . import kinds, memory, tables
from .kept_data import all_data
from .originals import Name, Original, Role, is_array, is_value
from .script_originals import ScriptOriginals, is_in_census
from .writer import GraphWriter, Id, Record, Unsavable, Written, is_code


class _Rules(NamedTuple):
    """How one root is written."""

    is_kept: bool = False  # Kept data is saved whole, and so may refer only to code and weights.
    hides_secrets: bool = False
    has_queues: bool = False  # A queue is no data if a thread may be using it.
    filled: Container[int] = ()  # the ids of the census's objects that are saved whole


class _BoundedFile(io.BytesIO):
    bytes_left = math.inf

    def spend(self, size: int) -> None:
        self.bytes_left -= size
        if self.bytes_left < 0:
            raise TooLarge

    def write(self, data: Any) -> int:
        self.spend(len(data))
        return super().write(data)


class _ScriptWriter(GraphWriter):
    """Raises Unsavable, Credential or TooLarge, and is useless afterwards."""

    def __init__(
        self, census: Census, originals: ScriptOriginals, skipped: Container[int] = ()
    ) -> None:
        self.file = _BoundedFile()
        super().__init__(originals, self.file)
        self._census = census
        self._skipped = skipped  # the ids of objects that another writer has
        self._rules = _Rules()
        self._names: set[int] = set()  # the ids of the originals' names, which hold no secrets
        self._first_roots: dict[int, int] = {}  # by the id of an object
        self.count = 0
        self.sharing: set[int] = set()  # the roots that an equal value could not stand in for

    def add(self, root: object, rules: _Rules) -> None:
        self._rules = rules
        self.write(root)
        self.count += 1

    def whole_memory(self) -> set[object]:
        """Returns the `memory_of` the tensors that are saved with all their memory."""
        tensors = filter(is_ordinary, self._arrays)
        whole = [each for each in tensors if each.nbytes >= each.untyped_storage().nbytes()]
        return set(map(memory_of, (*whole, *self._sharded)))

    def persistent_id(self, value: Any) -> Id | None:
        cls = type(value)
        if cls in ATOMS:
            return None
        if cls is tuple:
            if id(value) in self._names or not self._has_secret(value):
                return None
            return "tuple", list(map(self._hidden, value))
        if id(value) in self._skipped:
            return ("absent",)
        first = self._first_roots.setdefault(id(value), self.count)
        if is_array(value) or (id(value) in self.inside and not is_value(value)):
            self.sharing |= {first, self.count}
        return super().persistent_id(value)

    def _is_left_to_pickle(self, value: Any) -> bool:
        is_private = type(value) is dict and self._has_secret(value.values())
        return not is_private and super()._is_left_to_pickle(value)

    def _describe(self, value: Any, original: Original | None) -> Id:
        if original:
            self._names.add(id(original.name))
            if not self._enters(value, original):
                return self._describe_reference(value, original)
        elif not self._may_be_new(value):
            raise Unsavable(value)
        if type(value) is ShardedTensor and not self._rules.is_kept:
            raise TooLarge
        if is_array(value):
            self.file.spend(memory.bytes_of(value))
        return super()._describe(value, original)

    def _enters(self, value: object, original: Original) -> bool:
        if original.role == Role.OPAQUE:
            return False
        if not is_in_census(original):
            return True
        holder = self._census.holders[id(value)]
        has_unnamed_entries = holder.size() > MEMBERS_MAX and holder.children
        return id(value) in self._rules.filled or (self._rules.is_kept and not has_unnamed_entries)

    def _describe_reference(self, value: Any, original: Original) -> Id:
        cls = type(value)
        if issubclass(cls, type):
            return super()._describe(value, original)
        is_weight = issubclass(cls, torch.Tensor) and original.role == Role.OPAQUE
        is_weight = is_weight and any(value is x for x in self._originals.weights().values())
        if self._rules.is_kept and not (is_code(value) or is_weight or issubclass(cls, enum.Enum)):
            raise Unsavable(value)
        return "opaque", original.name

    def _may_be_new(self, value: Any) -> bool:
        cls = type(value)
        if issubclass(cls, ProcessRole):  # A restarted worker keeps its own in kept data.
            return bool(value.is_state) and not self._rules.is_kept
        if issubclass(cls, kinds.FOR_THREADS):
            return self._rules.has_queues
        if cls is types.FunctionType:  # A loop may have given its name to another function.
            return bool(value.__module__ != "__main__")
        is_class = issubclass(cls, type)
        return is_class or cls in kinds.STANDARD_NAMES or not NotData(value).is_harmless

    def _record(self, found: Id, value: Any) -> Record:
        _, attributes, contents, _ = super()._record(found, value)
        for entries in (attributes, contents):
            if self._rules.hides_secrets and type(entries) is dict:
                entries.update({key: self._hidden(each) for key, each in entries.items()})
        return found, attributes, contents, None

    def _has_secret(self, values: Any) -> bool:
        return self._rules.hides_secrets and any(self._hidden(x) is not x for x in values)

    def _hidden(self, text: Any) -> object:
        """Lists, sets and keys are not searched, since samples and IDs may come from a server."""
        if type(text) not in (str, bytes):
            return text
        if secrets.is_from_server(text):
            raise Credential(text)
        if found := secrets.split_at_variable(os.fsdecode(text)):
            return Written(("environment", *found, type(text) is bytes))
        return text


def is_scripts_own(holder: Holder) -> bool:
    """Whether only containers and closures lie between an object and the script's own variables."""
    for each in (holder, *(parent for parent, _ in holder.lineage())):
        cls = type(each.value)
        if each.is_namespace or is_user_object(each.value):
            return True
        if cls not in kinds.STANDARD_NAMES and cls not in (types.CellType, types.FunctionType):
            return False
    return True


class GraphPacker(Packer):
    """Packs one checkpoint's values. All but numbers and strings become roots of one graph.

    The first roots are the registry's data. A root that the graph cannot hold, such as a dict with
    a process's rank, stays with the registry."""

    def __init__(
        self, census: Census, registry: StateRegistry, originals: ScriptOriginals, bytes_max: int
    ) -> None:
        super().__init__(census, bytes_max, Holder.is_original)
        self._originals = originals
        self._has_threads = runs_in_threads()
        self._rules = _Rules()
        self.filled: set[int] = set()  # the ids of the objects to be added that it `fills`
        roots = all_data(registry)
        while (unsavable := self._write_kept(roots)) is not None:
            del roots[unsavable]
        self.kept_paths = list(roots)
        self.kept_ids = set(self._writer.inside)
        self.kept_memory = self._writer.whole_memory()

    def _write_kept(self, roots: dict[Name, object]) -> Name | None:
        """Begins the graph anew. Returns the name of the first root that it cannot hold."""
        self._writer = _ScriptWriter(self._census, self._originals)
        for name, root in roots.items():
            try:
                self._writer.add(root, _Rules(is_kept=True, has_queues=not self._has_threads))
            except Unsavable:
                return name
        return None

    def fills(self, holder: Holder) -> bool:
        """Whether an object is saved whole and filled in place, since its entries would not do."""
        cls = type(holder.value)
        if issubclass(cls, kinds.FOR_THREADS) and self._has_threads:
            return False
        is_native = type(holder) in (Holder, Cursor) or cls is set
        return is_native and cls in kinds.STANDARD_NAMES

    def result(self) -> StateDict:
        sharing = sorted(self._writer.sharing)
        return self._writer.result() | {"kept": self.kept_paths, "sharing": sharing}

    def _entry(self, holder: Holder, key: Any, value: Any) -> Packed:
        self._rules = _Rules(has_queues=is_scripts_own(holder) and not self._has_threads)
        if key == WHOLE and id(holder.value) in self.filled and self._originals.of(holder.value):
            return "filled", None, self._add_root(holder.value)
        if tables.is_table(holder.value) and not leaves_of(holder.path()):
            return self._pack_table(value)
        return super()._entry(holder, key, value)

    def _pack_table(self, table: object) -> Packed:
        if (parts := tables.exact_parts_of(table)) is None:
            raise NotData(table)
        return "pandas", self._numbers.setdefault(id(table), len(self._numbers)), self.pack(parts)

    def pack(self, value: Any, is_temporary: bool = False) -> Packed:
        """A value that the graph cannot hold is taken apart, which finds the part to blame."""
        if type(value) not in ATOMS and value is not MISSING:
            with contextlib.suppress(NotData):
                return "graph", None, self._add_root(value)
        if tables.is_table(value):
            return self._pack_table(value)
        return super().pack(value, is_temporary)

    def _add_root(self, root: object) -> int:
        """A pickler cannot take a root back, so another one tries the root first."""
        rules = self._rules._replace(hides_secrets=self._hides_secrets, filled=self.filled)
        trial = _ScriptWriter(self._census, self._originals, skipped=self._writer.inside)
        trial.file.bytes_left = self._bytes_left
        try:
            trial.add(root, rules)
        except Unsavable as unsavable:
            raise NotData(unsavable.value) from None
        self._bytes_left = int(trial.file.bytes_left)
        self._writer.add(root, rules)
        return self._writer.count - 1
