"""Records what an item does to a value that earlier items may have changed.

The script gets a `StandIn` in the value's place. Arithmetic, appends and stores are only noted as
operations, which every worker later performs in the items' order (replay.py). Any other use is a
*read*. The item then goes on with the values that it would have alone, and its result is discarded.
"""

from __future__ import annotations

import collections
import copy
import functools
import operator
import sys
import weakref
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy
import torch

from teson.launch.state.census import Place
from teson.launch.state.holders import MISSING, Holder, Path, Table
from teson.launch.state.values import change_marker, map_leaves

_LISTS = (list, collections.deque)
_DICTS = (dict, collections.Counter, collections.defaultdict, collections.OrderedDict)
_KINDS = {int, float, str, tuple, set, torch.Tensor, numpy.ndarray, *_LISTS, *_DICTS}
_ARITHMETIC = "add sub mul truediv".split()
_CHANGING_METHODS = "append extend update clear".split()  # They return None.
_OTHER_METHODS = "add add_ get setdefault".split()
IN_PLACE = {"setitem", "add", "add_", *_CHANGING_METHODS, *(f"__i{x}__" for x in _ARITHMETIC)}
GUESSES = "equals", "has_length"
_KEEPING = {"store", "setitem", "append", "add", "get", "setdefault"}  # They may keep an operand.
_READS = """eq ne lt le gt ge neg pos abs invert bool int float complex index round trunc floor ceil
hash str repr format bytes fspath len iter next reversed contains call delitem setattr delattr
reduce_ex floordiv mod divmod pow matmul lshift rshift and or xor rfloordiv rmod rdivmod rpow
rmatmul rlshift rrshift rand ror rxor""".split()


def can_stand_in_for(value: object) -> bool:
    """Scripts tell None, flags and their own objects apart with `is`, which no stand-in notices."""
    return type(value) in _KINDS or issubclass(type(value), numpy.number)


def present_value(holder: Holder, key: Any) -> Any:
    """Returns an entry of a dict, an object or a list as it is now, or MISSING."""
    if isinstance(holder, Table):
        return holder.read().get(key, MISSING)
    return holder.value[key] if key < len(holder.value) else MISSING


def _call(name: str, target: object, *arguments: object) -> Any:
    return getattr(target, name)(*arguments)


FUNCTIONS: dict[str, Callable[..., Any]] = {
    "load": present_value,
    "store": lambda holder, key, value: holder.assign(key, value),
    "equals": lambda value, guess: type(value) is type(guess) and value == guess,
    "has_length": lambda values, guess: len(values) == guess,
    "getitem": operator.getitem,
    "setitem": operator.setitem,
    **{f"__{x}{name}__": getattr(operator, x + name) for name in _ARITHMETIC for x in ("", "i")},
    **{name: functools.partial(_call, name) for name in _CHANGING_METHODS + _OTHER_METHODS},
}


class Result(NamedTuple):
    """As an operand, the result of an earlier operation of the same item."""

    number: int


class Operation(NamedTuple):
    name: str  # a key of FUNCTIONS
    meter: Path  # where the operation's value comes from
    operands: list[Any]

    def arguments(self, results: list[Any]) -> list[Any]:
        return [results[each.number] if type(each) is Result else each for each in self.operands]


class Opaque:
    """An object that notices every use, except by `is` and `type`."""

    __slots__ = ()  # A subclass has `_teson_read`, which returns the value to use.

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        # `isinstance` asks for it. A module tests each value that is assigned to it.
        if not sys._getframe(1).f_globals.get("__name__", "").startswith("torch.nn."):
            self._teson_read()
        return type(self)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._teson_read(), name)

    @classmethod
    def __torch_function__(cls, func: Any, _: object, args: Any = (), kwargs: Any = None) -> Any:
        return func(*map_leaves(_read, args), **map_leaves(_read, kwargs or {}))


class StandIn(Opaque):
    """Stands for a variable's value, or for the result of an operation on such a value."""

    __slots__ = ("_teson_recording", "_teson_meter", "_teson_source", "__weakref__")

    def __init__(self, recording: Recording, meter: Path, source: Place | Result) -> None:
        for name, value in zip(StandIn.__slots__, (recording, meter, source)):
            object.__setattr__(self, name, value)
        recording.given.append((meter, weakref.ref(self)))

    def _teson_read(self) -> Any:
        return self._teson_recording.read(self)

    def __len__(self) -> int:
        return int(self._teson_recording.length_of(self))


class Recording:
    """The operations of one item."""

    def __init__(self) -> None:
        self.operations: list[Operation] = []
        self.reads: set[Path] = set()  # the meters whose true values the item has needed
        self.given: list[tuple[Path, weakref.ref[StandIn]]] = []
        self._placed: dict[Place, tuple[Path, Any]] = {}  # what each variable has been given
        self._loads: dict[Place, Result] = {}
        self._lengths: dict[Place, int] = {}  # the guess for each list, before the item's appends
        self._entries: dict[tuple[int, object], object] = {}  # what the item has put into dicts
        self._kept: list[tuple[Path, object, object]] = []  # operands, with their change markers
        self._results: list[Any] = []  # They exist only after a read.
        self._has_ended = False

    def place(self, meter: Path, place: Place, growth: int, is_counter: bool) -> None:
        """Puts a stand-in into a variable. Earlier items have probably added `growth` to it.

        A counter gets that guess itself. It is checked when the operations are performed."""
        holder, key = place
        old = holder.get(key)
        if present_value(holder, key) is not old:  # A cell is also a variable of its frame.
            return
        given: Any = StandIn(self, meter, place)
        if is_counter and type(old) is int:
            self._note("equals", meter, given, old + growth)
            given = old + growth
        elif type(old) in _LISTS:
            self._lengths[place] = max(len(old) + growth, 0)
        self._placed[place] = meter, given
        holder.assign(key, given)

    def _take_away(self) -> None:
        """Gives the variables their old values again, and notes what the item has assigned."""
        placed, self._placed = self._placed, {}
        for (holder, key), (meter, given) in placed.items():
            new = present_value(holder, key)
            if type(new) is not StandIn and not can_stand_in_for(new):
                self.reads.add(meter)
                continue
            if new is not given or type(new) is not StandIn:
                self._note("store", meter, holder, key, new)
            holder.assign(key, holder.get(key))

    def end(self) -> None:
        """A stand-in that outlives its item has been stored elsewhere, and so counts as read."""
        self._take_away()
        self._has_ended = True
        self.reads.update(meter for meter, given in self.given if given() is not None)
        self.reads.update(x for x, value, marker in self._kept if _marker_of(value) != marker)

    def blame(self, error: Exception) -> None:
        """An item may have failed only for a stand-in or a guess. In order, it has neither."""
        if StandIn.__name__ in str(error):
            self.reads.update(meter for meter, _ in self.given)
        self.reads.update(x.meter for x in self.operations if x.name in GUESSES)

    def record(self, name: str, stand_in: StandIn, *operands: object) -> Any:
        """Returns a stand-in for the result of an operation on this `stand_in`."""
        if self._results:
            return FUNCTIONS[name](*map(_read, operands))
        entry = _entry_of(stand_in._teson_source, operands)
        if name == "getitem" and entry in self._entries:
            return self._entries[entry]
        if name == "setitem" and entry and type(operands[-1]) is not StandIn:
            self._entries[entry] = operands[-1]
        elif name in ("setitem", "update", "clear"):
            self._entries = {}
        meter = stand_in._teson_meter
        result = self._note(name, meter, *operands)
        return None if name in _CHANGING_METHODS else StandIn(self, meter, result)

    def length_of(self, stand_in: StandIn) -> int:
        if self._results or stand_in._teson_source not in self._lengths:
            return len(self.read(stand_in))
        target = self._result_of(stand_in)
        appends = (x for x in self.operations if x.name == "append" and x.operands[0] is target)
        guess = self._lengths[stand_in._teson_source] + len(list(appends))
        self._note("has_length", stand_in._teson_meter, stand_in, guess)
        return guess

    def read(self, stand_in: StandIn) -> Any:
        """Performs the operations so far, and returns the value that the stand-in then has."""
        if self._has_ended:
            return None
        self.reads.add(stand_in._teson_meter)
        for place in self._placed:  # Other stand-ins may be read after the stores.
            self._load(stand_in._teson_meter, place)
        self._take_away()
        result = self._result_of(stand_in)
        for each in self.operations[len(self._results) :]:
            self._results.append(None)  # The script may survive the operation's exception.
            self._results[-1] = FUNCTIONS[each.name](*each.arguments(self._results))
        return self._results[result.number]

    def _note(self, name: str, meter: Path, *operands: object) -> Result:
        """An operand may change before the operation is performed, so it is copied or checked."""
        noted: list[Any] = []
        for each in operands:
            if type(each) is StandIn:
                noted.append(self._result_of(each))
            elif name not in _KEEPING:
                noted.append(_copy_of(each))
            else:
                noted.append(each)
                if name == "setitem":  # A dict keeps the value, but an array copies it.
                    self._kept.append((meter, each, _marker_of(each)))
        self.operations.append(Operation(name, meter, noted))
        return Result(len(self.operations) - 1)

    def _result_of(self, stand_in: StandIn) -> Result:
        source = stand_in._teson_source
        return source if type(source) is Result else self._load(stand_in._teson_meter, source)

    def _load(self, meter: Path, place: Place) -> Result:
        if place not in self._loads:
            self._loads[place] = Result(len(self.operations))
            self.operations.append(Operation("load", meter, list(place)))
        return self._loads[place]


def _read(value: Any) -> Any:
    return value._teson_read() if issubclass(type(value), Opaque) else value


def _entry_of(source: Place | Result, operands: tuple[object, ...]) -> tuple[int, object] | None:
    """Identifies the entry that an operation on a dict in a variable has as its key."""
    if isinstance(source, Result) or len(operands) < 2 or type(operands[1]) not in (int, str):
        return None
    holder, key = source
    return (id(holder.get(key)), operands[1]) if type(holder.get(key)) in _DICTS else None


def _copy_of(value: Any) -> Any:
    if isinstance(value, torch.Tensor):
        return value.detach().clone()
    if hasattr(value, "__next__") or isinstance(value, range):
        return list(value)
    return copy.copy(value) if can_stand_in_for(value) else value


def _marker_of(value: object) -> object:
    return change_marker(value, held=[]) if isinstance(value, torch.Tensor | numpy.ndarray) else 0


def _reading(name: str) -> Callable[..., Any]:
    def read(self: Opaque, *operands: object, **keywords: object) -> Any:
        method = getattr(self._teson_read(), name, lambda *_: NotImplemented)
        return method(*map(_read, operands), **keywords)

    return read


def _recording(name: str, order: int = 1) -> Callable[..., Any]:
    def record(self: StandIn, *others: object, **keywords: object) -> Any:
        if keywords:
            return _reading(name)(self, *others, **keywords)
        return self._teson_recording.record(name, self, *(self, *others)[::order])

    return record


def _add_methods() -> None:
    """Python looks up special methods in the class, where `__getattr__` does not see them."""
    recorded = {f"__{name}__": _recording(name) for name in ("getitem", "setitem")}
    for name in _ARITHMETIC:
        recorded[f"__{name}__"] = _recording(f"__{name}__")
        recorded[f"__i{name}__"] = _recording(f"__i{name}__")
        recorded[f"__r{name}__"] = _recording(f"__{name}__", order=-1)
    for name in (*(f"__{each}__" for each in _READS), *recorded):
        setattr(Opaque, name, _reading(name))
    recorded |= {name: _recording(name) for name in _CHANGING_METHODS + _OTHER_METHODS}
    for name, method in recorded.items():
        setattr(StandIn, name, method)


_add_methods()
