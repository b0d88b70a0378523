"""Loads a graph that writer.py has pickled. No byte of it can choose a function to call.

A persistent id has a tag, a number that identifies the object, and then the arguments of the method
`_load_TAG`. Such a method makes an "object" empty. A later *record* has the object's attributes and
contents, and says which of them calls have changed since the constructor.
"""

from __future__ import annotations

import enum
import functools
import io
import os
import pickle
import types
from collections.abc import Iterator
from typing import Any, Callable

import numpy
import torch

from teson.common.encoding import names
from teson.launch import Refusal, StateDict
from teson.launch.state.values import map_leaves
from teson.launch.state.variables import is_user_class, module_variable

from . import constants, kinds, set_layout
from .edits import ABSENT, Edits
from .memory import Geometry, Memory, geometry_of
from .originals import Name, Originals, Role, address_of, is_array, text_of
from .writer import Id, is_own_function, may_create

_STANDARD = {name: cls for cls, name in kinds.STANDARD_NAMES.items()}
Record = tuple[Id, Any, Any, Any]


class _Unpickler(pickle.Unpickler):
    def __init__(self, data: bytes, resolve: Callable[[Id], object]) -> None:
        super().__init__(io.BytesIO(data))
        self._resolve = resolve

    def persistent_load(self, found: Id) -> object:
        return self._resolve(found)

    def find_class(self, module: str, name: str) -> Any:
        raise pickle.UnpicklingError(f"a checkpoint names {module}.{name}")

    def records(self) -> Iterator[Record]:
        self.load()  # the actor
        while records := self.load():
            yield from records


class GraphReader:
    """Gives an actor the saved state. Raises Refusal, or ValueError for damaged data."""

    def __init__(self, saved: StateDict, originals: Originals, applies_edits: bool) -> None:
        self._saved = saved
        self._originals = originals
        self._made: dict[int, Any] = {}
        self._missing: list[Name] = []  # the opaque originals that this constructor has not made
        self.edits = Edits(applies_edits)

    def load(self) -> None:
        try:
            # A pickle could call a persistent object. In this first pass, none is callable.
            for _ in _Unpickler(self._saved["pickle"], lambda _: object()).records():
                pass
            self._load()
        except Refusal:
            raise
        except ImportError as error:
            raise Refusal(f"the actor's checkpoint needs a class that is gone: {error}") from None
        except Exception as error:
            raise ValueError(f"cannot load the actor's attributes: {error!r}") from error

    def _load(self) -> None:
        self._memory = Memory(self._saved["memory"], self._originals, self.edits.applies)
        self.edits.note_arrays(self._memory.edited, self._saved["memory"]["originals"])
        # Until all ids are resolved, the originals stay as the constructor has left them.
        records = list(_Unpickler(self._saved["pickle"], self._resolve).records())
        for found, _, _, changed in records:
            if found[4] is not None and (changed is None or any(changed)):
                self.edits.note_changed(found[4])
        for record in records:
            if record[1] is not None:
                self._fill(record)
        for found, attributes, state, _ in records:
            if attributes is None and self._made[found[1]] is not ABSENT:
                # The state may have the object's own containers, which its method may clear.
                self._made[found[1]].load_state_dict(map_leaves(lambda leaf: leaf, state))
        lost = [name for name in self._missing if name not in self.edits.dropped]
        if lost and not self.edits.applies:
            raise Refusal(
                f"the actor's state refers to `{text_of(lost[0])}`, which its constructor no "
                "longer makes. Undo that edit, or give options=['--accept-changes']"
            )
        self.edits.phrases += (f"{text_of(name)} is gone" for name in lost)

    def _fill(self, record: Record) -> None:
        found, attributes, contents, changed = record
        value = self._made[found[1]]
        if value is ABSENT:
            return
        if (original := self._originals.of(value)) and changed:
            attributes, contents = self.edits.merge(original, attributes, contents, changed)
        else:
            attributes = {key: item for key, item in attributes.items() if item is not ABSENT}
        kind = kinds.kind_of(type(value))
        if kind and contents is not None:
            kind.fill(value, contents)
        kinds.set_attributes(value, attributes)

    def _resolve(self, found: Id) -> object:
        tag, *arguments = found
        if tag == "absent":
            return ABSENT
        if tag == "environment":
            return _from_environment(*arguments)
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
        original = self._originals.by_name.get(name) if name is not None else None
        return original.get() if original and original.role == role else None

    def _load_opaque(self, name: Name) -> object:
        original = self._originals.by_name.get(name)
        if original and (value := original.get()) is not None:
            return value
        self._missing.append(name)
        return ABSENT

    def _load_iterator(self, name: Name) -> object:
        iterator = self._originals.follow(name)
        return self._load_opaque(name) if iterator is None else iterator

    def _load_object(self, class_name: str | None, variant: str, name: Name | None) -> object:
        if class_name is None:
            assert name is not None
            return self._load_opaque(name)
        cls = _class_named(class_name)
        live = self._original(name, Role.FILLED)
        if type(live) is cls and kinds.variant_of(live) == variant:
            return live
        if not may_create(cls, self._originals):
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
        if self.edits.applies and name in self._memory.edited:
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
        return self._originals.weights[name].detach()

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

    def _load_objects(self, shape: tuple[int, ...], items: list[object]) -> object:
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
        raise Refusal(f"the actor's state refers to the function {name}, which is gone")
    return function


def _from_environment(name: str, parts: list[str], is_bytes: bool) -> object:
    if name not in os.environ:
        raise Refusal(f"an attribute had the value of the environment variable {name}; set it")
    text = os.environ[name].join(parts)
    return os.fsencode(text) if is_bytes else text
