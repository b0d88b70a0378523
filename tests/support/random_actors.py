"""An actor whose calls build, share and change a random graph of objects.

Its answer describes the whole graph, with its order and its shared parts. The same class in plain
Python, which is never saved, gives the expected answers."""

import array
import builtins
import collections
import dataclasses
import datetime
import enum
import fractions
import functools
import io
import pathlib
import queue
import random
import re
import threading
import types

import numpy
import torch

from teson.actor import Actor, endpoint

Pair = collections.namedtuple("Pair", "left right")
ARRAYS = torch.Tensor, numpy.ndarray
FROZEN_DICT = getattr(builtins, "frozendict", dict)
IMMUTABLE = tuple, frozenset, *{FROZEN_DICT} - {dict}, types.MethodType, functools.partial
OBJECTS_MAX = 120


class Phase(enum.Enum):
    EARLY = 1
    LATE = 2


class Box:
    def touch(self):
        return len(vars(self))


class Slotted:
    __slots__ = ("a", "b", "c", "d")


class Shelf(list):
    pass


@dataclasses.dataclass(frozen=True)
class Key:
    number: int


def double(number):
    return 2 * number


def new_value(dice):
    number = dice.randrange(1000)
    makers = [
        lambda: dice.choice([number, number / 7, str(number), None, b"x", 1 << 70, Phase.LATE]),
        lambda: dice.choice([fractions.Fraction(number, 7), datetime.date(2020, 1, 1), range(3)]),
        lambda: dice.choice([pathlib.Path("a"), re.compile("a+"), numpy.float32(2), torch.int8]),
        lambda: dice.choice([double, Box, functools.partial(double, number), Box().touch]),
        lambda: dice.choice([list, dict, Box, Slotted, Shelf, types.SimpleNamespace])(),
        lambda: dice.choice([list, dict, collections.OrderedDict, collections.Counter])(),
        lambda: dice.choice([collections.defaultdict(list), collections.UserDict()]),
        lambda: dice.choice([queue.Queue, queue.LifoQueue, threading.Event])(),
        lambda: dice.choice([io.StringIO(), bytearray(b"a"), array.array("i", [number])]),
        lambda: collections.deque(maxlen=dice.choice([None, 2, 5])),
        lambda: set(dice.sample(range(5000), dice.randrange(40))),
        lambda: frozenset(dice.sample(range(5000), 9)),
        lambda: list(range(40)),
        lambda: Pair([], {}),
        lambda: ([], number),
        lambda: FROZEN_DICT(items=[], number=number),
        lambda: torch.arange(12, dtype=dice.choice([torch.float32, torch.int16])).view(3, 4),
        lambda: numpy.arange(12.0).reshape(4, 3),
        lambda: dice.choice([random.Random, numpy.random.default_rng])(number),
        lambda: torch.Generator().manual_seed(number),
    ]
    return dice.choice(makers)()


def entries(value):
    """Returns the keys and values of anything that refers to other objects."""
    if isinstance(value, queue.Queue):
        return list(enumerate(value.queue))
    if isinstance(value, (dict, collections.UserDict, FROZEN_DICT)):
        return list(value.items())
    if isinstance(value, (list, tuple, collections.deque)):
        return list(enumerate(value))
    if isinstance(value, Slotted):
        return [(name, getattr(value, name)) for name in value.__slots__ if hasattr(value, name)]
    if isinstance(value, (Box, types.SimpleNamespace, RandomGraph)):
        return [each for each in vars(value).items() if not each[0].startswith("_")]
    return []


def describe_leaf(value):
    if isinstance(value, ARRAYS):
        return str(value.dtype), value.tolist()
    if isinstance(value, (set, frozenset, bytearray, array.array)):
        return list(value)
    if isinstance(value, io.StringIO):
        return value.getvalue(), value.tell()
    if isinstance(value, threading.Event):
        return value.is_set()
    if isinstance(value, functools.partial):
        return value()
    if callable(value):
        return value.__name__
    if isinstance(value, collections.deque):
        return value.maxlen
    return repr(value) if is_constant(value) else None


def is_constant(value):
    constants = int, float, str, bytes, range, Phase, fractions.Fraction, datetime.date, re.Pattern
    others = pathlib.Path, numpy.generic, torch.dtype, type(None)
    return isinstance(value, (*constants, *others))


def objects_in(root):
    found = {id(root): root}
    pending = [root]
    for value in pending:
        for _, item in entries(value):
            if not is_constant(item) and id(item) not in found:
                found[id(item)] = item
                pending.append(item)
    return pending


def describe(root):
    objects = objects_in(root)
    numbers = {id(each): number for number, each in enumerate(objects)}
    return [
        (
            type(each).__name__,
            describe_leaf(each),
            [(repr(key), numbers.get(id(x)) or describe_leaf(x)) for key, x in entries(each)],
        )
        for each in objects
    ]


def put(holder, value, dice):
    name = dice.choice("abcd")
    if isinstance(holder, queue.Queue):
        holder.put(value)
    elif isinstance(holder, (dict, collections.UserDict)):
        holder[dice.choice([name, dice.randrange(4), Key(dice.randrange(3)), (1, name)])] = value
    elif isinstance(holder, (list, collections.deque)):
        holder.append(value)
    elif isinstance(holder, (Box, Slotted, types.SimpleNamespace)):
        setattr(holder, name, value)
    elif isinstance(holder, RandomGraph):
        setattr(holder, f"{name}{dice.randrange(4)}", value)


def view_of(value, dice):
    if value.ndim < 2:
        return value[1:] if isinstance(value, torch.Tensor) else value[::-1]
    views = [value[dice.randrange(len(value))], value.T, value[:, ::2]]
    if isinstance(value, torch.Tensor):
        views.append(value.numpy())
    return dice.choice(views)


def change(value, dice):
    """Changes an object in place, and returns what it has taken out or drawn."""
    if isinstance(value, ARRAYS):
        value += 1
    elif isinstance(value, set):
        value.update(dice.sample(range(5000), dice.randrange(6)))
        value.difference_update(dice.sample(sorted(value), len(value) // dice.choice([2, 9])))
        return value.pop() if value else None
    elif isinstance(value, queue.Queue) and value.qsize():
        value.get()
    elif isinstance(value, dict) and value:
        key = dice.choice(list(value))
        taken = value.pop(key)
        if dice.randrange(2):
            value[key] = taken
    elif isinstance(value, (list, collections.deque)) and value:
        value.reverse() if dice.randrange(2) else value.pop()
    elif isinstance(value, (Box, Slotted, types.SimpleNamespace)) and entries(value):
        delattr(value, entries(value)[0][0])
    elif isinstance(value, (bytearray, array.array)):
        value.append(dice.randrange(100))
    elif isinstance(value, io.StringIO):
        value.write("line\n")
    elif isinstance(value, threading.Event):
        value.clear() if value.is_set() else value.set()
    elif isinstance(value, (random.Random, numpy.random.Generator)):
        return int(value.random() * 1e9)
    elif isinstance(value, torch.Generator):
        return int(torch.randint(1000, (), generator=value))
    return None


class RandomGraph:
    def __init__(self, seed):
        self.step(f"constructor {seed}", 40)
        # A load must fill these objects in place, or the closure would see stale ones.
        first = [x for x in objects_in(self)[1:] if not isinstance(x, IMMUTABLE)]
        self._describe_first = lambda: describe([x for x in first if reaches(self, x)])

    def step(self, seed, count=8):
        dice = random.Random(seed)
        drawn = []
        for _ in range(count):
            objects = objects_in(self)
            target, other = dice.choice(objects), dice.choice(objects)
            holder = self if dice.randrange(4) == 0 else dice.choice(objects)
            kind = dice.randrange(10)
            if kind < 3 and len(objects) < OBJECTS_MAX:
                put(holder, new_value(dice), dice)
            elif kind < 5:
                put(holder, view_of(other, dice) if isinstance(other, ARRAYS) else other, dice)
            else:
                drawn.append(change(target, dice))
        return drawn, describe(self)

    def spoil(self, seed):
        """Changes the state, and then adds what cannot be saved."""
        self.step(seed)
        holders = [each for each in objects_in(self) if type(each) in (list, dict, type(self))]
        put(random.Random(seed).choice(holders), lambda: None, random.Random(seed))

    def seen_by_closure(self):
        return self._describe_first()


class RandomActor(RandomGraph, Actor):
    @endpoint
    def step(self, seed, count=8):
        return super().step(seed, count)

    @endpoint
    def spoil(self, seed):
        super().spoil(seed)

    @endpoint(read_only=True)
    def seen_by_closure(self):
        return super().seen_by_closure()


def reaches(root, value):
    return any(each is value for each in objects_in(root))
