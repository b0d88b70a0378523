"""Holders, which read, compare and write the objects that the census (census.py) tracks.

There is one class of holder for each kind of object. Holders never call the script's properties or
`__getattr__`, which could have side effects. The only call into the script's code is `==` on a
replaced element of a long list.
"""

from __future__ import annotations

import collections
import contextlib
import contextvars
import dataclasses
import enum
import functools
import gc
import itertools
import operator
import threading
import types
import weakref
import zlib
from collections.abc import Callable, Collection, Hashable, Iterator
from typing import Any

import numpy
import torch
from torch.nn import Module

from teson.common.encoding.codec import FROZEN_DICTS
from teson.common.own_code import is_user_file
from teson.launch import compat
from teson.launch.tensor.sharded_tensor import ShardedTensor

from .registry import GENERATORS, load_state, state_of
from .values import change_marker, digest, stamp
from .variables import ATOMS, Variable, is_user_class, is_user_object

Path = tuple[Hashable, ...]  # the keys that lead from the census's roots to a value
Entries = dict[Any, Any]

MISSING: Any = object()  # the value of a key that is absent
WHOLE = ""  # the key under which a list, set, tensor or generator changes as a whole
ORDER = "\0order"  # the key under which a dict has the list of its keys
LONG = 64  # A container with more entries is probably a data set, and is rarely compared.
MEMBERS_MAX = 1024  # Of a container with more entries, only the first LONG are entered.
_COPIED_BYTES_MAX = 1 << 20
_HASHED_BYTES_MAX = 64 << 20
_MODULE_TABLES = {"_modules", "_parameters", "_buffers", "_forward_hooks", "_forward_pre_hooks"}
_MODULE_INTERNALS = vars(Module()).keys() - _MODULE_TABLES
_MODULE_HOOKS = ("_backward_hooks", "_backward_pre_hooks")
_TENSOR_HOOKS = ("_backward_hooks", "_post_accumulate_grad_hooks")
HOOK_TABLES = {"_forward_hooks", "_forward_pre_hooks", *_MODULE_HOOKS, *_TENSOR_HOOKS}
_TENSORS = (torch.Tensor, torch.nn.Parameter, ShardedTensor)


class Change(enum.Enum):
    """What a restarted worker needs of an entry that has changed."""

    STATE = enum.auto()  # The worker needs the entry's value.
    REBUILT = enum.auto()  # The worker reruns the code that made the value, and needs only a check.
    UNUSED = enum.auto()  # The worker needs nothing.


@dataclasses.dataclass
class Appended:
    """Stands for a list that consists of its holder's record and a `tail`, without a copy."""

    tail: list[Any]


class Holder:
    """An object in the census, with a shallow record of its entries.

    This base class stands for an object whose inside is not watched."""

    has_attributes = False  # whether the keys are attribute names instead of subscripts
    is_namespace = False  # whether the object is a frame, or the globals of a module
    is_saved_whole = False  # whether a kept object saves all entries, in a way that keeps aliases
    container: Collection[object] | None = None  # the container with all the entries, if any

    def __init__(self, value: Any, is_dormant: bool = False) -> None:
        self.value = value
        self.is_dormant = is_dormant  # Only thorough comparisons read a dormant holder.
        self.recorded: Entries = {}
        self.changes: dict[Hashable, Change] = {}  # the keys changed since the object was found
        self.changed_at = 0  # the census's `time` of the latest change
        # Each reassigned attribute maps to the holder of its original value.
        self.replaced: dict[Hashable, weakref.ref[Holder]] = {}
        # The parent is the first holder that was found to refer to this object.
        self.parent: Holder | None = None
        self.key: Hashable = None
        self.children: dict[Hashable, Holder] = {}
        self.referrers: set[int] = set()

    def record(self) -> None:
        """Takes the present entries as those to compare with."""

    def has_changed(self, is_thorough: bool) -> bool:
        """Whether there may be `differences`. This runs for each microbatch, so it is quick."""
        return False

    def differences(self) -> Entries:
        """Returns the present values of the entries that differ from the record."""
        return {WHOLE: self.value}

    def appended(self) -> Appended | None:
        """Returns the `differences` of a list that has only grown, and None for anything else."""
        return None

    def members(self) -> Entries:
        """Returns the recorded entries that the census should walk into, by key."""
        return backward_hook_tables(self.value)

    def size(self) -> int:
        """Returns the number of entries of a container, and 0 for anything else."""
        return 0

    def get(self, key: Hashable) -> Any:
        """Returns a recorded entry, or MISSING."""
        return self.recorded.get(key, MISSING)

    def assign(self, key: Hashable, value: object) -> None:
        """Changes the object, but not the record. MISSING deletes the entry."""
        raise TypeError("it cannot be written")

    def lineage(self) -> Iterator[tuple[Holder, Hashable]]:
        """Yields each holder on the way up to the roots, with the key that leads down."""
        holder = self
        while holder.parent:
            yield holder.parent, holder.key
            holder = holder.parent

    def path(self) -> Path:
        return tuple(key for _, key in self.lineage())[::-1]

    def owner(self) -> Holder:
        """Returns the nearest object or namespace, of which a container or tensor is a part."""
        return self if self.has_attributes or not self.parent else self.parent.owner()

    def is_scripts_own(self) -> bool:
        """Whether its `owner` is a namespace, or an instance of one of the script's classes."""
        owner = self.owner()
        return owner.is_namespace or is_user_object(owner.value)

    def scope(self) -> Holder | None:
        """Returns the object, namespace or closure whose variables belong together."""
        owner = self.owner()
        return owner.parent if type(owner.value) is types.CellType else owner

    def is_original(self) -> bool:
        """Whether a restarted worker has this object at the same path."""
        changes = (x.changes.get(key) for x, key in self.lineage() if not x.is_saved_whole)
        return all(change in (None, Change.REBUILT) for change in changes)

    def name(self, key: Hashable = WHOLE) -> str:
        """Returns an entry as the user would write it."""
        if self.is_namespace or not self.parent:
            return str(key)
        own = self.parent.name(self.key)
        if key in (WHOLE, ORDER, "cell_contents", "_modules", "_buffers", "_parameters"):
            return own
        if self.has_attributes or self.key in _MODULE_TABLES:
            return f"{own}.{key}"
        return f"{own}[{key!r}]" if type(key) in ATOMS else f"{own}[...]"


def backward_hook_tables(value: object) -> Entries:
    """Returns the non-empty tables of backward hooks of a tensor or a module, by attribute name."""
    tables: Entries = {}
    if issubclass(type(value), Module):
        tables = {name: vars(value).get(name) for name in _MODULE_HOOKS}
    elif type(value) in _TENSORS:
        tables = {name: getattr(value, name) for name in _TENSOR_HOOKS}
    return {name: table for name, table in tables.items() if table}


def are_identical(left: Collection[object], right: Collection[object]) -> bool:
    """Whether both hold the very same objects, in the same order."""
    return len(left) == len(right) and all(map(operator.is_, left, right))


def different_entries(old: Entries, new: Entries) -> Entries:
    """Returns what turns `old` into `new`. Numbers and strings are compared by their values."""
    found = {key: MISSING for key in old if key not in new}
    for key, value in new.items():
        before = old.get(key, MISSING)
        if before is value:
            continue
        if not (type(before) is type(value) in ATOMS and before == value):
            found[key] = value
    return found


def _with_attributes(entries: Entries, container: object) -> Entries:
    """Adds the attributes of a subclass of dict or list, which may mirror its entries."""
    cls = type(container)
    if not cls.__dictoffset__ or cls.__module__ == "collections":
        return entries
    return entries | {"__dict__": object.__getattribute__(container, "__dict__")}


class Table(Holder):
    """A dict."""

    def read(self) -> Entries:
        """Returns a shallow copy of the present entries."""
        return dict(self._base().items(self.value))

    def _base(self) -> Any:
        """Returns dict or OrderedDict, whose methods bypass a subclass's overrides."""
        is_ordered = issubclass(type(self.value), collections.OrderedDict)
        return collections.OrderedDict if is_ordered else dict

    def record(self) -> None:
        earlier = self.recorded
        self.recorded = self.read()
        if type(self) is Table:
            self.container = self.value
            # Assigning the changed entries repeats only the order of a dict that has grown.
            if not are_identical(earlier, list(self.recorded)[: len(earlier)]):
                self.changes[ORDER] = Change.STATE

    def has_changed(self, is_thorough: bool) -> bool:
        size = dict.__len__(self.value)
        # Most of a model's dicts are empty.
        if not size or (size > LONG and not is_thorough and not self.changes):
            return size != len(self.recorded)
        base = self._base()
        has_values = are_identical(base.values(self.value), self.recorded.values())
        return not (has_values and are_identical(base.keys(self.value), self.recorded))

    def differences(self) -> Entries:
        return different_entries(self.recorded, self.read())

    def is_reordered(self) -> bool:
        """Whether assigning the `differences` to the record gives another order of keys."""
        positions = dict(zip(self.recorded, itertools.count()))
        order = [positions.get(key, len(positions)) for key in self.read()]
        return order != sorted(order)

    def members(self) -> Entries:
        if self.size() > MEMBERS_MAX:
            return dict(itertools.islice(self.recorded.items(), LONG))
        return _with_attributes(self.recorded, self.value)

    def size(self) -> int:
        return 0 if self.has_attributes else len(self.recorded)

    def get(self, key: Hashable) -> Any:
        return list(self.recorded) if key == ORDER else super().get(key)

    def assign(self, key: Hashable, value: Any) -> None:
        base = self._base()
        if key == ORDER:
            present = self.read()
            for each in filter(present.__contains__, value):
                base.__delitem__(self.value, each)
                base.__setitem__(self.value, each, present[each])
        elif value is MISSING:
            base.pop(self.value, key, None)
        else:
            base.__setitem__(self.value, key, value)


class FrozenTable(Holder):
    """A frozendict, whose values may change although its entries cannot."""

    def members(self) -> Entries:
        count = LONG if self.size() > MEMBERS_MAX else None
        return dict(itertools.islice(self.value.items(), count))

    def size(self) -> int:
        return len(self.value)

    def get(self, key: Hashable) -> Any:
        return self.value.get(key, MISSING)


class Attributes(Table):
    """An object, a class, a function or the cell of a closure."""

    has_attributes = True

    def __init__(self, value: Any, is_dormant: bool) -> None:
        super().__init__(value, is_dormant)
        self._slots = slots_of(type(value))
        self._variables: Entries = {}
        self.is_namespace = type(value) is dict  # the globals of a module
        if self.is_namespace:
            self._variables = value
        elif issubclass(type(value), threading.local):
            self._variables = vars(value)  # those of this thread
        else:
            with contextlib.suppress(AttributeError, TypeError):
                self._variables = object.__getattribute__(value, "__dict__")

        if not self._slots:
            self.container = self._variables
        self._has_mode = issubclass(type(value), Module) and "training" in self._variables

    def read(self) -> Entries:
        entries = dict(self._variables)
        for name, slot in self._slots.items():
            with contextlib.suppress(AttributeError, ValueError):  # It is empty.
                entries[name] = slot.__get__(self.value)
        return entries

    def has_changed(self, is_thorough: bool) -> bool:
        present = self.read() if self._slots else self._variables
        if self._has_mode:  # The mode is not watched, and `eval()` changes that of every module.
            self.recorded["training"] = present.get("training")
        return not are_identical(present.values(), self.recorded.values())

    def differences(self) -> Entries:
        return self._watched(super().differences())

    def members(self) -> Entries:
        implied = _implied_by(self.value) | backward_hook_tables(self.value)
        return self._watched(self.recorded) | implied

    def _watched(self, entries: Entries) -> Entries:
        """Leaves out the bookkeeping of Python, of modules, of a Trainer and of Tesón."""
        cls = type(self.value)
        internals = _MODULE_INTERNALS if issubclass(cls, Module) else _declared_fields(cls)
        return {
            name: value
            for name, value in entries.items()
            if name not in internals and not str(name).startswith(("__", "_teson"))
        }

    def assign(self, key: Any, value: object) -> None:
        is_class = issubclass(type(self.value), type)
        if is_class or key in self._slots:
            base: Any = type if is_class else object
            base.__setattr__(self.value, key, value)
            if value is MISSING:
                base.__delattr__(self.value, key)
        elif value is MISSING:
            self._variables.pop(key, None)
        else:
            self._variables[key] = value


class Locals(Table):
    """The variables of a running function."""

    has_attributes = is_namespace = True

    def read(self) -> Entries:
        return dict(self.value.f_locals)

    def has_changed(self, is_thorough: bool) -> bool:
        return bool(self.differences())

    def assign(self, key: Any, value: object) -> None:
        if value is not MISSING:
            Variable(key, None, self.value, key).assign(value)


class Elements(Holder):
    """A list, tuple, deque or set. As a WHOLE, its value is a list."""

    def record(self) -> None:
        self._elements = list(self.value)
        self.container = self.value

    def has_changed(self, is_thorough: bool) -> bool:
        if len(self.value) > LONG and not is_thorough and not self.changes:
            return len(self.value) != len(self._elements)
        return self._differs()

    def _differs(self) -> bool:
        if type(self.value) is not list or self.size() <= MEMBERS_MAX:
            return not are_identical(self.value, self._elements)
        # `!=` skips identical elements without touching their memory, which is many times faster.
        # Only the first LONG elements, which the census has entered, must be the very same objects.
        try:
            is_head_replaced = not are_identical(self.value[:LONG], self._elements[:LONG])
            return is_head_replaced or self.value != self._elements
        except Exception:  # A replaced tensor has no truth value.
            return True

    def differences(self) -> Entries:
        old = self._elements
        new = list(self.value)
        if isinstance(self.value, list) and len(old) == len(new):
            is_replaced = map(operator.is_not, old, new)
            indices = list(itertools.compress(itertools.count(), is_replaced))
            if len(indices) <= MEMBERS_MAX:
                return {index: new[index] for index in indices}
        # What has been added is shown after all the old elements, as in a list.
        if isinstance(self.value, set) and self.value.issuperset(old):
            new = old + list(self.value.difference(old))
        elif getattr(self.value, "maxlen", None) == len(new):  # A full deque drops its oldest.
            starts = range(len(old) + 1)
            dropped = next(n for n in starts if all(map(operator.is_, old[n:], new)))
            new = old[:dropped] + new
        return {WHOLE: new}

    def appended(self) -> Appended | None:
        size = self.size()
        if type(self.value) is not list or len(self.value) <= size:
            return None
        tail = self.value[size:]
        self._elements += tail  # Slicing the old elements off the list would copy them.
        try:
            return None if self._differs() else Appended(tail)
        finally:
            del self._elements[size:]

    def members(self) -> Entries:
        count = LONG if self.size() > MEMBERS_MAX else None
        if isinstance(self.value, set):
            # A set's order differs between processes. These keys are not data, so no path is sent.
            objects = (each for each in self._elements[:count] if type(each) not in ATOMS)
            return {(set, id(each)): each for each in objects if is_user_object(each)}
        return _with_attributes(dict(enumerate(self._elements[:count])), self.value)

    def size(self) -> int:
        return len(self._elements)

    def get(self, key: Any) -> Any:
        if key == WHOLE:
            return self._elements
        return self._elements[key] if type(key) is int and key < self.size() else MISSING

    def assign(self, key: Any, value: Any) -> None:
        if key != WHOLE:
            self.value[key] = value
            return
        if type(value) is Appended:
            self.value[self.size() :] = value.tail
            return
        self.value.clear()
        fill = self.value.update if isinstance(self.value, set) else self.value.extend
        fill(value)


class Array(Holder):
    """A tensor or a NumPy array. The record has a copy of the elements only for a small array."""

    _is_written_quietly = False  # whether a write has bypassed `_version`, as through `.data`
    _records = 0

    def record(self) -> None:
        self._records += 1
        self._mark = self._quick_mark()
        self._stamp: int | None = None
        self.recorded = self.differences() if self._is_small() else {}
        if self._is_written_quietly:
            self._stamp = self._read_elements()

    def _is_small(self) -> bool:
        is_plain = type(self.value) in (torch.Tensor, numpy.ndarray)
        return is_plain and not self.is_dormant and self.value.nbytes <= _COPIED_BYTES_MAX

    def _quick_mark(self) -> object:
        """Returns a value that most writes change, except in large arrays and inference tensors."""
        if type(self.value) is ShardedTensor:
            return self.value.backing.version
        if type(self.value) is numpy.ndarray:
            return self.value.size <= MEMBERS_MAX and self.value.tobytes()
        return self.value.is_inference() or self.value._version

    def _read_elements(self) -> int:
        """Returns a digest of the elements or of a sample of them, and 0 for a dormant tensor."""
        if type(self.value) is not numpy.ndarray:
            return 0 if self.is_dormant else stamp(self.value)
        if self.value.nbytes > (_COPIED_BYTES_MAX if self._records > 1 else _HASHED_BYTES_MAX):
            return stamp(self.value)
        return zlib.crc32(self.value.tobytes())

    def has_changed(self, is_thorough: bool) -> bool:
        if self._mark != self._quick_mark():
            return True
        if not is_thorough and not self._is_written_quietly:
            return False  # Reading a GPU's tensor would make the host wait.
        present = self._read_elements()
        if self._stamp is None:
            self._stamp = present
        self._is_written_quietly |= present != self._stamp
        return present != self._stamp

    def differences(self) -> Entries:
        value = self.value
        if self._is_small():
            value = value.copy() if type(value) is numpy.ndarray else value.detach().clone()
        return {WHOLE: value}

    def members(self) -> Entries:
        count = LONG if self.size() > MEMBERS_MAX else None
        return dict(enumerate(self.value.flat[:count])) if self.size() else {}

    def size(self) -> int:
        """Only an array of Python objects counts as a container."""
        has_objects = type(self.value) is numpy.ndarray and self.value.dtype == object
        return self.value.size if has_objects else 0

    def assign(self, key: Hashable, value: Any) -> None:
        if value is MISSING or value is self.value:
            return
        if type(self.value) is numpy.ndarray:
            self.value[...] = value
        elif self.value.shape != value.shape or 0 in self.value.stride():
            # `copy_` cannot change a tensor's shape, or write to an expanded tensor.
            self.value.data = value.clone()
        else:
            with torch.inference_mode(self.value.is_inference()):
                self.value.detach().copy_(value)


class RandomGenerator(Holder):
    """A random number generator."""

    def record(self) -> None:
        self.recorded = self.differences()
        self._digest = digest(self.recorded)

    def has_changed(self, is_thorough: bool) -> bool:
        return digest(self.differences()) != self._digest

    def differences(self) -> Entries:
        return {WHOLE: state_of(self.value)}

    def assign(self, key: Hashable, value: object) -> None:
        load_state(self.value, value)


def _version_of(tensor: torch.Tensor) -> int:
    with torch._C.DisableTorchFunctionSubclass():  # A lazy parameter refuses to be asked.
        return 0 if tensor.is_inference() else tensor._version


# For each class, a function whose result changes with the native state of an instance.
_POSITIONS: dict[type, Callable[[Any], object]] = {
    torch.Tensor: _version_of,
    numpy.ndarray: lambda array: stamp(numpy.asarray(array)),
    numpy.random.SeedSequence: lambda seeds: seeds.n_children_spawned,
    contextvars.ContextVar: lambda variable: change_marker(variable.get(None), held=[]),
}


class Cursor(Holder):
    """An iterator or another native object, whose changes can be detected but not undone."""

    def _position(self) -> object:
        for cls, position in _POSITIONS.items():
            if issubclass(type(self.value), cls):
                return position(self.value)
        variables = getattr(self.value, "__dict__", {})
        if "tape" in variables:  # See data/tape.py.
            return variables["tape"].calls
        return variables.get("_num_yielded", operator.length_hint(self.value, 0))

    def record(self) -> None:
        self._recorded_position = self._position()

    def has_changed(self, is_thorough: bool) -> bool:
        if issubclass(type(self.value), numpy.ndarray) and not is_thorough:
            return False  # Finding an array's position would read its elements.
        return self._position() != self._recorded_position

    def members(self) -> Entries:
        may_have_attributes = issubclass(type(self.value), tuple(_POSITIONS))
        return _with_attributes({}, self.value) if may_have_attributes else {}


def can_undo(holder: Holder) -> bool:
    """Whether the holder's record is enough to take a change back."""
    return type(holder) is not Cursor and (type(holder) is not Array or bool(holder.recorded))


def is_declared(value: Any, declared: frozenset[str]) -> bool:
    """Whether an object or a function belongs to one of compat.py's exceptions."""
    if type(value) is functools.partial:
        return is_declared(value.func, declared)
    if type(value) in (types.FunctionType, types.MethodType):
        return _is_within(str(value.__module__), declared)
    return is_declared_class(type(value), declared)


def is_declared_class(cls: type, declared: frozenset[str]) -> bool:
    return any(_is_within(f"{base.__module__}.{base.__name__}", declared) for base in cls.__mro__)


@functools.cache
def _is_within(name: str, declared: frozenset[str]) -> bool:
    return name in declared or ("." in name and _is_within(name.rpartition(".")[0], declared))


def _declared_fields(cls: Any) -> Collection[str]:
    """Returns the dataclass fields of the base of `cls` that is in compat.EXTENSIBLE, if any."""
    for base in cls.__mro__:
        if f"{base.__module__}.{base.__name__}" in compat.EXTENSIBLE:
            return list(base.__dataclass_fields__)
    return ()


def is_unwatched(value: Any) -> bool:
    """Whether `value` is one of Tesón's own objects, or compat.py declares it not to be state."""
    cls = type(value)
    if issubclass(cls, Module) or cls is ShardedTensor:
        return False
    is_ours = str(cls.__module__).startswith("teson.")
    return is_ours or is_declared(value, compat.NOT_WATCHED)


def kind_of(value: Any) -> type[Holder]:
    """Returns the class of holder for a value."""
    cls = type(value)
    if cls is dict and "__builtins__" in value:
        return Attributes
    if issubclass(cls, dict):
        return Table
    if issubclass(cls, FROZEN_DICTS):
        return FrozenTable
    if issubclass(cls, list) and cls.__module__.startswith("teson."):  # Reading it loads batches.
        return Holder
    if issubclass(cls, (list, tuple, set, collections.deque)):
        return Elements
    if cls in _TENSORS:
        is_dense = value.layout == torch.strided and not value.is_nested
        return Array if is_dense else Cursor
    if cls is numpy.ndarray:
        return Array
    if cls in GENERATORS:
        return RandomGenerator
    if cls is types.FrameType:
        return Locals
    if issubclass(cls, type):
        return Attributes if is_user_class(value) else Holder
    if cls in weakref.ProxyTypes:  # They have `__next__`, and raise once their object is gone.
        return Holder
    if hasattr(cls, "__next__") and (cls.__module__ == "builtins" or is_unwatched(value)):
        return Cursor
    if _declared_fields(cls):
        return Attributes
    if is_declared(value, compat.SEEN_BY_LENGTH):
        return Cursor
    if is_unwatched(value) or is_declared(value, compat.NOT_ENTERED):
        return Holder
    if issubclass(cls, tuple(_POSITIONS)):
        return Cursor
    if issubclass(cls, types.ModuleType):
        is_own = is_user_file(object.__getattribute__(value, "__dict__").get("__file__"))
        return Attributes if is_own else Holder
    return Attributes


def slots_of(cls: type) -> dict[str, Any]:
    """Returns the descriptors of the attributes that instances hold outside their `__dict__`."""
    if cls is types.CellType:
        return {"cell_contents": vars(cls)["cell_contents"]}
    bases = (vars(base) for base in cls.__mro__ if "__slots__" in vars(base))
    members = (pair for variables in bases for pair in variables.items())
    return {name: each for name, each in members if type(each) is types.MemberDescriptorType}


def _implied_by(value: Any) -> Entries:
    """Returns what an object refers to, other than by its attributes."""
    cls = type(value)
    if cls is types.MethodType:
        return {"__self__": value.__self__, "__func__": value.__func__}
    if cls in (types.BuiltinMethodType, types.MethodWrapperType):
        return {"__self__": value.__self__}
    if cls is types.MappingProxyType:  # It has no attribute for the mapping that it shows.
        return {"mapping": gc.get_referents(value)[0]}
    if cls is functools.partial:
        return {"func": value.func, "args": value.args, "keywords": value.keywords}
    if issubclass(cls, type):
        return {"__bases__": value.__bases__}
    if cls is not types.FunctionType:
        return {"__class__": cls}
    found = dict(zip(value.__code__.co_freevars, value.__closure__ or ()))
    if is_user_file(value.__code__.co_filename):
        found.update(__globals__=value.__globals__, __defaults__=value.__defaults__)
        found.update(__kwdefaults__=value.__kwdefaults__)
    return found
