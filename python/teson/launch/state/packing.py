"""Serializes the values that the census (census.py) finds, for another worker or a checkpoint.

An object that the receiver has too is sent as its path in the census, so that aliases stay aliases.
An instance of a plain Python class is sent as its attributes. Unpacking runs no constructor and
imports no module. Sender and receiver both check the class with `is_record`, since received data
must never run code. A checkpoint has most values in an object graph instead (launch/graph).
"""

from __future__ import annotations

import collections
import copy
import dataclasses
import functools
import inspect
import operator
import os
import pathlib
import types
from collections.abc import Callable, Hashable
from typing import Any

import numpy
import torch

from teson.common.encoding.codec import FROZEN_DICTS
from teson.launch import ProcessRole, compat
from teson.launch.tensor.elements import is_ordinary
from teson.launch.tensor.sharded_tensor import ShardedTensor

from . import secrets
from .census import Census, Place, Values
from .holders import (
    MISSING,
    ORDER,
    WHOLE,
    Appended,
    Array,
    Attributes,
    Cursor,
    Elements,
    Holder,
    is_declared,
    is_unwatched,
    kind_of,
    slots_of,
)
from .identity import functions
from .registry import GENERATORS, load_state, new_generator, state_of
from .values import leaves_of
from .variables import ATOMS, is_user_object, module_variable

# A packed value is either a scalar or string, or a tuple of a kind, an alias number and the parts.
Packed = Any

# Each element of a container counts as this many bytes, since elements are slow to serialize.
_ENTRY_BYTES = 64
_SEQUENCES = (list, tuple, set, frozenset, collections.deque)
_TABLES = (
    dict,
    collections.OrderedDict,
    collections.Counter,
    collections.defaultdict,
    *FROZEN_DICTS,
)
_CLASSES: dict[str, type] = {cls.__name__: cls for cls in (*_SEQUENCES, *_TABLES)}
_FACTORIES = (int, float, *_CLASSES.values())
_LEAVES = (numpy.number, numpy.bool_, torch.dtype, torch.Size, pathlib.PosixPath, range)


class NotData(Exception):
    """A part of the value cannot be sent."""

    def __init__(self, part: object) -> None:
        is_code = callable(part) and not hasattr(part, "state_dict")
        is_setup = is_code and is_declared(part, compat.SETS_ITSELF_UP)
        # A harmless part needs no warning, since a restarted worker creates such a part itself.
        self.is_harmless = is_setup or is_unwatched(part) or type(part) is types.ModuleType


class Credential(NotData):
    """The value may hold a server's token, which must not leave this process."""


class TooLarge(Exception):
    """The value is sharded, or exceeds what is left of the packer's budget."""


class Packer:
    """Packs changed values of up to `bytes_max` in total, and records why a value is left out.

    Checkpoints, items and guarded callbacks all send their changes this way. Each place ends up in
    exactly one of `packed`, `too_large` and `objects`. Tensors are not copied."""

    def __init__(
        self, census: Census, bytes_max: int, is_shared: Callable[[Holder], bool] = lambda _: True
    ) -> None:
        """`is_shared` tells whether the receiver has a holder's object at the same path."""
        self._census = census
        self._is_record = functools.cache(functools.partial(is_record, census))
        self._bytes_left = bytes_max
        self._is_shared = is_shared
        self._hides_secrets = True  # whether the present entry is searched for secrets
        self._numbers: dict[int, int] = {}  # the alias numbers, by the id of each packed object

        self.packs_functions = False  # Two functions cannot be compared, as a merge requires.
        self.packed: Values = {}
        self.too_large: set[Place] = set()
        # These places hold values that are not data. The flag says whether the loss is harmless.
        self.objects: dict[Place, bool] = {}
        self.credentials: set[Place] = set()  # They are among the `objects` too.
        # These scopes (Holder.scope) hold a credential, and perhaps the credential's expiry time.
        self.private: set[Holder | None] = set()

    def refuse_classes(self, is_unknown: Callable[[type], bool]) -> None:
        """Takes the instances of further classes for objects, since the receiver lacks them."""
        is_known = self._is_record
        self._is_record = functools.cache(lambda cls: is_known(cls) and not is_unknown(cls))

    def add(self, place: Place, value: Any) -> None:
        bytes_left = self._bytes_left
        try:
            self.packed[place] = self._entry(*place, value)
            return
        except TooLarge:
            self.too_large.add(place)
        except Credential:
            self.objects[place] = False
            self.credentials.add(place)
            self.private.add(place[0].scope())
        except NotData as error:
            self.objects[place] = error.is_harmless
        except RecursionError:  # The value contains itself, or is too deep.
            self.objects[place] = type(value) is not Appended and NotData(value).is_harmless
        self._bytes_left = bytes_left  # A value that is not sent costs nothing.

    def _entry(self, holder: Holder, key: Hashable, value: Any) -> Packed:
        """Packs a value for a holder's key. Raises NotData or TooLarge."""
        # The receiver can neither set an iterator nor follow a path with objects as keys.
        if type(holder) is Cursor or leaves_of((holder.path(), key)):
            raise NotData(value)
        if type(holder) is Array:
            return "leaf", None, self._leaf(value)
        # A kept object's own entries are saved and compared in any case.
        self._hides_secrets = len(holder.path()) > 1 or holder.is_namespace

        # If a list has only grown, only the new elements are sent.
        if type(value) is Appended:
            return "appended", None, self.pack(value.tail, is_temporary=True)
        old = holder.get(key)
        is_longer = type(holder) is Elements and key == WHOLE and len(value) > len(old)
        if is_longer and all(map(operator.is_, old, value)):
            return "appended", None, self.pack(value[len(old) :], is_temporary=True)

        return self.pack(value, is_temporary=key == ORDER)

    def _spend(self, size: int) -> None:
        self._bytes_left -= size
        if self._bytes_left < 0:
            raise TooLarge

    def pack(self, value: Any, is_temporary: bool = False) -> Packed:
        """Packs recursively. A temporary gets no alias number, since its id may be reused."""
        cls: Any = type(value)
        if cls in (str, bytes) and self._hides_secrets:
            if secrets.is_from_server(value):
                raise Credential(value)
            if found := secrets.split_at_variable(os.fsdecode(value)):
                name, parts = found
                return "environment", None, name, list(map(self.pack, parts)), cls is bytes
        if cls in ATOMS:
            return value
        if issubclass(cls, ProcessRole) and cls.is_state:
            return copy.copy(value)
        if value is MISSING:
            return "missing", None
        if cls is torch.device:
            return "device", None, str(value)
        if issubclass(cls, type) and module_variable(value.__module__, value.__name__) is value:
            if value in _FACTORIES or self._is_record(value):
                return "class", None, value.__module__, value.__name__
        holder = self._census.holders.get(id(value))
        is_constant = issubclass(cls, (tuple, *_LEAVES))
        if holder and not is_constant and self._is_shared(holder) and not leaves_of(holder.path()):
            return "path", None, holder.path()

        number = None if is_temporary else self._numbers.setdefault(id(value), len(self._numbers))
        if cls in _SEQUENCES:
            self._spend(_ENTRY_BYTES * len(value))
            bound = [value.maxlen] if cls is collections.deque else []
            pack = self.pack if cls is tuple else self._pack_sample
            return "sequence", number, cls.__name__, list(map(pack, value)), *bound
        if cls in _TABLES:
            self._spend(_ENTRY_BYTES * len(value))
            pairs = [(self._pack_sample(key), self.pack(item)) for key, item in value.items()]
            factory = [self.pack(value.default_factory)] if cls is collections.defaultdict else []
            return "table", number, cls.__name__, pairs, *factory
        if cls in GENERATORS:
            return "generator", number, GENERATORS.index(cls), state_of(value)
        if cls is types.FunctionType and self.packs_functions and functions.is_plain(value):
            if id(value.__globals__) in self._census.holders:
                own = value.__globals__, value.__defaults__, value.__qualname__
                return "function", number, functions.key_of(value.__code__), *map(self.pack, own)
        if self._is_record(cls):
            try:
                return "instance", number, self.pack(cls), self.pack(vars(value))
            except NotData as error:
                # The instance's data is lost too, as when a new scheduler holds a function.
                error.is_harmless &= not (is_user_object(value) or hasattr(cls, "state_dict"))
                raise
        return "leaf", number, self._leaf(value, may_be_trained=False)

    def _pack_sample(self, value: Any) -> Packed:
        """Packs an element or a dict key. Strings are not searched for secrets here.

        Elements and keys are often samples and IDs, which may well come from a server."""
        return value if type(value) in ATOMS else self.pack(value)

    def _leaf(self, value: Any, may_be_trained: bool = True) -> Any:
        """Returns a tensor, array or scalar to send unchanged. Raises NotData or TooLarge.

        A Parameter is accepted only with `may_be_trained`, since the receiver gets a plain tensor.
        """
        cls = type(value)
        if cls is ShardedTensor:
            raise TooLarge
        if is_ordinary(value) and (may_be_trained or cls is torch.Tensor):
            self._spend(value.nbytes)
            return value.detach()
        if cls is numpy.ndarray and value.dtype.kind in "biufc":
            self._spend(value.nbytes)
        elif not issubclass(cls, _LEAVES):
            raise NotData(value)
        return value


class Unpacker:
    """Rebuilds the values of one Packer.

    Unpack all values before assigning any, since an assignment may change where a path leads."""

    def __init__(self, census: Census) -> None:
        self._census = census
        self._is_record = functools.cache(functools.partial(is_record, census))
        self._made: dict[int, object] = {}

    def begin(self) -> None:
        """Goes on to the values of another Packer, whose alias numbers mean other objects."""
        self._made = {}

    def entry(self, holder: Holder, packed: Packed) -> Any:
        """Returns the value that a Packer has packed for this holder.

        Raises KeyError if the value refers to an object that this worker lacks."""
        value = self.change(holder, packed)
        return holder.get(WHOLE) + value.tail if type(value) is Appended else value

    def change(self, holder: Holder, packed: Packed) -> Any:
        """Works like `entry`, but returns an Appended for a list that has grown."""
        if type(packed) is not tuple or packed[0] != "appended":
            return self.unpack(packed)
        tail = self.unpack(packed[2])
        return Appended(tail) if type(holder.value) is list else holder.get(WHOLE) + tail

    def unpack(self, packed: Packed) -> Any:
        if type(packed) is not tuple:
            return packed
        kind, number, *parts = packed
        value = self._build(kind, *parts)
        return value if number is None else self._made.setdefault(number, value)

    def _build(self, kind: str, head: Any = MISSING, body: Any = None, *options: Any) -> Any:
        """Makes an object from the parts that `Packer.pack` returns for its `kind`."""
        if kind == "device":
            return torch.device(head)
        if kind == "environment":
            text = os.environ[head].join(map(self.unpack, body))
            return os.fsencode(text) if any(options) else text
        if kind == "class":
            cls = module_variable(head, body)
            if not isinstance(cls, type) or not (cls in _FACTORIES or self._is_record(cls)):
                raise KeyError(body)
            return cls
        if kind == "path":
            return self._census.find(head).value
        if kind == "sequence":
            return _CLASSES[head](map(self.unpack, body), *options)
        if kind == "table":
            entries = {self.unpack(key): self.unpack(item) for key, item in body}
            return _CLASSES[head](*map(self.unpack, options), entries)
        if kind == "generator":
            generator = new_generator(GENERATORS[head])
            load_state(generator, body)
            return generator
        if kind == "function":
            code = functions.find_code(head, (each.value for each in self._census.holders.values()))
            function = types.FunctionType(code, self.unpack(body))
            function.__defaults__, function.__qualname__ = map(self.unpack, options)
            return function
        if kind == "instance":
            cls = self.unpack(head)
            if not isinstance(cls, type) or not self._is_record(cls):
                raise KeyError(cls)
            instance: object = cls.__new__(cls)  # type: ignore[call-overload]
            vars(instance).update(self.unpack(body))
            return instance
        return head  # The value is a leaf, or MISSING.


def is_record(census: Census, cls: Any) -> bool:
    """Whether instances of `cls` may be sent as their attributes.

    An instance must have no other state, and no code that runs when the instance is restored,
    called or freed. The class must be the script's own, a dataclass, or a class that the census has
    seen."""
    if cls is types.SimpleNamespace:
        return True
    has_more = slots_of(cls) or hasattr(cls, "__del__") or hasattr(cls, "__setstate__")
    is_plain = cls.__new__ is object.__new__ and cls.__dictoffset__ and not inspect.isabstract(cls)
    if has_more or not is_plain:
        return False
    blank = object.__new__(cls)
    if callable(blank) or kind_of(blank) is not Attributes:
        return False
    if is_user_object(blank) or dataclasses.is_dataclass(cls) or id(cls) in census.holders:
        return True
    values = (holder.value for holder in census.holders.values())
    return any(type(x) is collections.defaultdict and x.default_factory is cls for x in values)
