"""The classes whose instances a graph saves and fills in place.

Such an instance has *attributes*, and the *contents* of its base class, such as a list's elements.
"""

from __future__ import annotations

import argparse
import array
import collections
import contextlib
import dataclasses
import functools
import io
import queue
import random
import threading
import types
from collections.abc import Callable
from typing import Any, NamedTuple, TypeVar

import numpy
import torch

from teson.launch.state.census import runs_in_threads
from teson.launch.state.holders import slots_of
from teson.launch.state.variables import is_user_class

from . import set_layout

Table = dict[Any, Any]
T = TypeVar("T")


def _by_class(function: Callable[[type], T]) -> Callable[[type], T]:
    return functools.cache(function)


class Kind(NamedTuple):
    """How the contents of one base class are copied, and put back."""

    read: Callable[[Any], Any] = lambda _: []  # returns a dict, or else a list
    fill: Callable[[Any, Any], object] = lambda *_: None
    # These attributes are the base class's own business, and so are left alone.
    internals: tuple[str, ...] = ()
    needs_init: bool = False  # whether `__new__` alone leaves an instance unusable


def _table(base: Any) -> Kind:
    def fill(table: Table, entries: Table) -> None:
        base.clear(table)
        for key, value in entries.items():
            base.__setitem__(table, key, value)

    return Kind(lambda table: dict(base.items(table)), fill)


def _read_set(elements: set[object]) -> list[object]:
    return [*set_layout.layout_of(elements), *set.__iter__(elements)]


def _fill_set(elements: set[object], contents: list[Any]) -> None:
    slots, finger, *order = contents
    set.__init__(elements, order)
    if not runs_in_threads():
        set_layout.arrange(elements, order, set_layout.Layout(slots, finger))


def _read_simple_queue(waiting: queue.SimpleQueue[object]) -> list[object]:
    items = [waiting.get_nowait() for _ in range(waiting.qsize())]
    _fill_simple_queue(waiting, items)
    return items


def _fill_simple_queue(waiting: queue.SimpleQueue[object], items: list[object]) -> None:
    while not waiting.empty():
        waiting.get_nowait()
    for item in items:
        waiting.put(item)


def _fill_array(numbers: array.array[Any], contents: list[Any]) -> None:
    numbers[:] = array.array(*contents)


def _stream(base: Any) -> Kind:
    def fill(stream: Any, state: list[object]) -> None:
        if state:
            base.__setstate__(stream, (*state, None))
        else:
            stream.close()

    def read(stream: Any) -> list[object]:
        return [] if stream.closed else list(base.__getstate__(stream)[:-1])

    return Kind(read, fill, needs_init=True)


_deque: Any = collections.deque
KINDS: dict[type, Kind] = {
    object: Kind(),
    types.SimpleNamespace: Kind(),
    dict: _table(dict),
    collections.OrderedDict: _table(collections.OrderedDict),
    collections.defaultdict: _table(dict),
    list: Kind(list.copy, list.__init__),
    set: Kind(_read_set, _fill_set),
    collections.deque: Kind(
        lambda items: [items.maxlen, *_deque.__iter__(items)],
        lambda items, contents: _deque.__init__(items, contents[1:], contents[0]),
    ),
    bytearray: Kind(lambda data: [bytes(data)], lambda data, saved: data.__init__(*saved)),
    array.array: Kind(lambda numbers: [numbers.typecode, numbers.tobytes()], _fill_array),
    io.StringIO: _stream(io.StringIO),
    io.BytesIO: _stream(io.BytesIO),
    queue.Queue: Kind(
        internals=("mutex", "not_empty", "not_full", "all_tasks_done"), needs_init=True
    ),
    queue.SimpleQueue: Kind(_read_simple_queue, _fill_simple_queue),
    threading.Event: Kind(internals=("_cond",), needs_init=True),
    random.Random: Kind(
        lambda dice: list(random.Random.getstate(dice)),
        lambda dice, state: random.Random.setstate(dice, tuple(state)),
    ),
    torch.Generator: Kind(
        lambda dice: [dice.get_state().numpy().tobytes()],
        lambda dice, state: dice.set_state(torch.frombuffer(bytearray(*state), dtype=torch.uint8)),
    ),
    numpy.random.Generator: Kind(
        lambda dice: [dice.bit_generator.state],
        lambda dice, state: setattr(dice.bit_generator, "state", *state),
    ),
    numpy.random.RandomState: Kind(
        lambda dice: list(dice.get_state()),
        lambda dice, state: dice.set_state(tuple(state)),
        needs_init=True,
    ),
}
# The contents of these are copies, and no objects of the graph.
GENERATORS = random.Random, torch.Generator, numpy.random.Generator, numpy.random.RandomState
FOR_THREADS = queue.Queue, queue.SimpleQueue, threading.Event
_PLAIN_STANDARD = (
    *(collections.Counter, collections.ChainMap, collections.UserList, collections.UserString),
    *(collections.UserDict, queue.LifoQueue, queue.PriorityQueue, argparse.Namespace),
)
# The fixed names of the classes above, some of which Python has moved between modules.
STANDARD_NAMES: dict[type, str] = {
    cls: f"{cls.__module__.partition('.')[0].lstrip('_')}.{cls.__name__}"
    for cls in (*KINDS, *_PLAIN_STANDARD, int, float, str, bool, tuple, frozenset)
}
_STATELESS_MODULES = "abc", "typing", "collections.abc", "_random"
_BIT_GENERATORS = "MT19937", "PCG64", "PCG64DXSM", "Philox", "SFC64"


@_by_class
def kind_of(cls: type) -> Kind | None:
    """Returns None if the class has native state that no Kind knows."""
    for base in cls.__mro__:
        if base in KINDS:
            return KINDS[base]
        if type(vars(base).get("__new__")) is types.BuiltinFunctionType:
            return None
    raise AssertionError


@_by_class
def is_own_data(cls: type) -> bool:
    """Whether the class is one of the standard ones, or the user has derived it from those."""
    return cls in STANDARD_NAMES or all(
        base in STANDARD_NAMES or is_user_class(base) or base.__module__ in _STATELESS_MODULES
        for base in cls.__mro__
    )


def is_record(cls: type) -> bool:
    """Whether a library's class is meant to hold data, as a tokenizer's output is."""
    return dataclasses.is_dataclass(cls) or issubclass(cls, collections.UserDict)


def variant_of(value: Any) -> str:
    """Returns what `create` must know beside the class."""
    if type(value) is numpy.random.Generator:
        return type(value.bit_generator).__name__
    if type(value) is torch.Generator:
        return str(value.device.type)
    return value.typecode if isinstance(value, array.array) else ""


def create(cls: Any, variant: str) -> Any:
    """Makes an empty instance, without calling the user's constructor."""
    if cls is numpy.random.Generator and variant in _BIT_GENERATORS:
        return cls(getattr(numpy.random, variant)())
    base: Any = next(each for each in cls.__mro__ if each in KINDS)
    instance = base.__new__(cls, variant) if variant else base.__new__(cls)
    if KINDS[base].needs_init:
        base.__init__(instance)
    return instance


@_by_class
def _slots(cls: type) -> dict[str, Any]:
    has_factory = issubclass(cls, collections.defaultdict)
    factory = {"default_factory": vars(collections.defaultdict)["default_factory"]}
    return slots_of(cls) | (factory if has_factory else {})


def attributes_of(value: object) -> Table:
    """Returns a copy of the attributes and slots, without calling any property."""
    cls = type(value)
    found = dict(object.__getattribute__(value, "__dict__")) if cls.__dictoffset__ else {}
    for name, slot in _slots(cls).items():
        with contextlib.suppress(AttributeError):  # The slot is empty.
            found[name] = slot.__get__(value)
    if not found:
        return found
    kind = kind_of(cls)
    internals = "__orig_class__", *(kind.internals if kind else ())
    return {k: v for k, v in found.items() if k not in internals and not k.startswith("_teson")}


def set_attributes(value: object, attributes: Table) -> None:
    slots = _slots(type(value))
    for name in attributes_of(value):  # Their order is restored too.
        if name in slots:
            slots[name].__delete__(value)
        else:
            del object.__getattribute__(value, "__dict__")[name]
    for name, item in attributes.items():
        if name in slots:
            slots[name].__set__(value, item)
        else:
            object.__getattribute__(value, "__dict__")[name] = item
