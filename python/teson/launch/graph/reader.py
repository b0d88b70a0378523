"""Loads a graph that writer.py has pickled. No byte of it can choose a function to call.

A persistent id has a tag, a number that identifies the object, and then the arguments of the method
`_load_TAG`. Such a method makes an "object" empty. A later *record* has the object's attributes and
contents, and for an actor says which of them calls have changed since the constructor.
"""

from __future__ import annotations

import enum
import functools
import io
import os
import pickle
import types
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import numpy
import torch

from teson.common.encoding import codec, names
from teson.launch import Refusal, StateDict
from teson.launch.state.values import map_leaves
from teson.launch.state.variables import is_user_class, module_variable

from . import constants, kinds, set_layout
from .memory import Geometry, Memory, geometry_of
from .originals import Name, Originals, Role, address_of, is_array
from .writer import Id, Record, is_own_function

_STANDARD = {name: cls for cls, name in kinds.STANDARD_NAMES.items()}
ABSENT: Any = object()  # stands for a value that only this worker's own code can give


class _Unpickler(pickle.Unpickler):
    def __init__(self, data: bytes, resolve: Callable[[Id], object]) -> None:
        self._file = io.BytesIO(data)
        self._size = len(data)
        super().__init__(self._file)
        self._resolve = resolve

    def persistent_load(self, found: Id) -> object:
        return self._resolve(found)

    def find_class(self, module: str, name: str) -> Any:
        raise pickle.UnpicklingError(f"a checkpoint names {module}.{name}")

    def roots(self) -> Iterator[tuple[Any, list[Record]]]:
        """Yields each root, with the records that were written after it."""
        while self._file.tell() < self._size:
            root = self.load()
            yield root, [record for records in iter(self.load, []) for record in records]


class GraphReader:
    """Loads the roots of one graph. Raises Refusal, or ValueError for damaged data."""

    def __init__(self, saved: StateDict, originals: Originals, applies_edits: bool = False) -> None:
        self._saved = saved
        self._originals = originals
        self._applies_edits = applies_edits
        self._made: dict[int, Any] = {}
        self._missing: list[Name] = []  # the opaque originals that this worker has not made

    def load(self) -> list[Any]:
        try:
            # A pickle could call a persistent object. In this first pass, none is callable.
            for _ in _Unpickler(self._saved["pickle"], lambda _: object()).roots():
                pass
            self._memory = self._load_memory()
            # Until all ids are resolved, the originals stay as they are.
            loaded = list(self._roots())
            self._fill_all([record for _, records in loaded for record in records])
        except Refusal:
            raise
        except ImportError as error:
            raise Refusal(f"the checkpoint needs a class that is gone: {error}") from None
        except Exception as error:
            raise ValueError(f"cannot load the saved objects: {error!r}") from error
        return [root for root, _ in loaded]

    def _load_memory(self) -> Memory:
        return Memory(self._saved["memory"], self._originals, self._applies_edits)

    def _roots(self) -> Iterator[tuple[Any, list[Record]]]:
        return _Unpickler(self._saved["pickle"], self._resolve).roots()

    def _fill_all(self, records: list[Record]) -> None:
        for record in records:
            if record[1] is not None:
                self._fill(record)
        for found, attributes, state, _ in records:
            if attributes is None and self._made[found[1]] is not ABSENT:
                # The state may have the object's own containers, which its method may clear.
                self._made[found[1]].load_state_dict(map_leaves(lambda leaf: leaf, state))

    def _fill(self, record: Record) -> None:
        found, attributes, contents, _ = record
        value = self._made[found[1]]
        if value is ABSENT:
            return
        kind = kinds.kind_of(type(value))
        if kind and contents is not None:
            kind.fill(value, contents)
        kinds.set_attributes(value, {key: x for key, x in attributes.items() if x is not ABSENT})

    def _resolve(self, found: Id) -> object:
        tag, *arguments = found
        if tag == "absent":
            return ABSENT
        if tag == "environment":
            return _from_environment(*arguments)
        if tag == "tuple":
            return tuple(*arguments)
        if tag == "filled":
            (record,) = arguments
            value: Any = self._resolve(record[0])
            if record[1] is None:
                value.load_state_dict(record[2])
            else:
                self._fill(record)
            return value
        number, *arguments = arguments
        if number not in self._made:
            self._made[number] = getattr(self, f"_load_{tag}")(*arguments)
        return self._made[number]

    def _original(self, name: Name | None, role: Role) -> Any:
        original = self._originals.named(name) if name is not None else None
        return original.get() if original and original.role == role else None

    def _load_opaque(self, name: Name) -> object:
        original = self._originals.named(name)
        if original and (value := original.get()) is not None:
            return value
        self._missing.append(name)
        return ABSENT

    def _load_object(self, class_name: str | None, variant: str, name: Name | None) -> object:
        if class_name is None:
            assert name is not None
            return self._load_opaque(name)
        cls = _class_named(class_name)
        live = self._original(name, Role.FILLED)
        if type(live) is cls and kinds.variant_of(live) == variant:
            return live
        if not self._originals.may_create(cls):
            raise ValueError(f"a {class_name} is not data")
        return kinds.create(cls, variant)

    def _load_array(
        self, index: int, layout: Any, is_trained: bool, name: Name | None, has_moved: bool
    ) -> object:
        geometry = Geometry(*layout)
        view = self._memory.view(index, geometry)
        live = self._original(name, Role.ARRAY)
        is_tensor = isinstance(view, torch.Tensor)
        if live is None or isinstance(live, torch.Tensor) != is_tensor:
            return view.requires_grad_() if is_trained else view
        if is_array(live) and (address_of(live), geometry_of(live)) == (address_of(view), geometry):
            return live
        if self._applies_edits and name in self._memory.edited:
            return live
        if is_tensor and has_moved and is_array(live):
            live.data = view
        elif (live.dtype, tuple(live.shape)) == geometry[:2]:  # as on another device
            (live.detach() if is_tensor else live)[...] = view
        else:
            return view.requires_grad_() if is_trained else view
        return live

    def _load_sharded(self, index: int, name: Name | None) -> object:
        saved = self._saved["sharded"][index]
        live = self._original(name, Role.ARRAY)
        if live is None or (live.dtype, live.shape) != (saved.dtype, saved.shape):
            return saved
        live.detach().copy_(saved)
        return live

    def _load_weight(self, name: str) -> object:
        return self._originals.weights()[name].detach()

    def _load_constant(self, data: bytes) -> object:
        return constants.loads(data)

    def _load_enum(self, name: str, value: object) -> object:
        cls = _class_named(name)
        if not issubclass(cls, enum.Enum):
            raise ValueError(f"{name} is not an Enum")
        return cls(value)

    def _load_namedtuple(self, name: str, items: tuple[object, ...]) -> object:
        cls = _class_named(name)
        if len(items) != len(cls._fields):
            raise Refusal(f"{name} had {len(items)} fields in the checkpoint; undo that edit")
        return tuple.__new__(cls, items)

    def _load_result(self, name: str, items: tuple[object, ...]) -> object:
        cls = vars(torch.return_types)[name]
        if not issubclass(cls, tuple):
            raise ValueError(f"{name} is not an operator's result")
        return cls(items)

    def _load_frozenset(self, order: list[object], slots: bytes, finger: int) -> object:
        elements = frozenset(order)
        if elements:  # The empty one may be shared.
            set_layout.arrange(elements, order, set_layout.Layout(slots, finger))
        return elements

    def _load_frozendict(self, entries: tuple[tuple[object, object], ...]) -> object:
        if not codec.FROZEN_DICTS:
            raise Refusal("the checkpoint has a frozendict; resume with Python 3.15 or newer")
        return codec.FROZEN_DICTS[0](entries)

    def _load_objects(self, shape: tuple[int, ...], items: Sequence[object]) -> object:
        return numpy.fromiter(items, object, len(items)).reshape(shape)

    def _load_sparse(self, indices: torch.Tensor, values: torch.Tensor, shape: Any) -> object:
        return torch.sparse_coo_tensor(indices, values, shape, check_invariants=True).coalesce()

    def _load_partial(self, function: Any, arguments: Any, keywords: dict[str, Any]) -> object:
        return functools.partial(function, *arguments, **keywords)

    def _load_method(self, owner: object, name: str) -> object:
        return types.MethodType(_own_function(getattr(type(owner), name, None), name), owner)

    def _load_function(self, name: str, original: Name | None = None) -> object:
        function = module_variable(*name.split(":"))
        if original and function is None:  # An edit has renamed it.
            return self._load_opaque(original)
        return _own_function(function, name)

    def _load_class(self, name: str, original: Name | None = None) -> object:
        try:
            cls = _class_named(name)
        except ImportError:
            if not original:
                raise
            return self._load_opaque(original)
        if name not in _STANDARD and not is_user_class(cls):
            raise ValueError(f"{name} is not the program's own class")
        return cls


def _class_named(name: str) -> Any:
    return _STANDARD.get(name) or names.find_class(name)


def _own_function(function: Any, name: str) -> Any:
    if not is_own_function(function):
        raise Refusal(f"the saved state refers to the function {name}, which is gone")
    return function


def _from_environment(name: str, parts: list[str], is_bytes: bool) -> object:
    if name not in os.environ:
        raise Refusal(f"an attribute had the value of the environment variable {name}; set it")
    text = os.environ[name].join(parts)
    return os.fsencode(text) if is_bytes else text
