"""The format of stored data: what arrives, what is refused, and what damaged bytes do."""

import collections
import dataclasses
import datetime
import enum
import functools
import importlib.util
import pathlib
import random
import struct
import sys

import pytest
from actor_programs import raised

from teson.actor.shape import Region
from teson.common.encoding import codec

pytestmark = pytest.mark.one_process

SEED = 1
Pair = collections.namedtuple("Pair", "left right")
Colour = enum.Enum("Colour", "red green")


@dataclasses.dataclass(frozen=True)
class Box:
    item: object


@dataclasses.dataclass
class Derived:
    width: int
    hidden = 0

    def __post_init__(self):
        self.hidden = 4 * self.width

    @functools.cached_property
    def cached(self):
        return print


LEAVES = [None, True, -(2**63), 2**63, -(10**40), -0.0, float("nan"), 1j, "", "é\udc80", b"\0"]
LEAVES += [bytearray(2), range(3), slice(1, None), pathlib.Path("/a"), Colour.red, {1}, frozenset()]
LEAVES += [datetime.timedelta(-1, 2, 3), *(cls(a=1) for cls in codec.FROZEN_DICTS)]


def libraries():
    if not all(map(importlib.util.find_spec, ("numpy", "torch"))):
        pytest.skip("this Python lacks NumPy or torch")
    return map(importlib.import_module, ("numpy", "torch"))


def sent(value):
    return codec.decode(memoryview(codec.encode(value)))


def random_value(dice, leaves, depth=3):
    if depth == 0 or dice.random() < 0.3:
        return dice.choice(leaves)
    items = [random_value(dice, leaves, depth - 1) for _ in range(dice.randrange(4))]
    keyed = dict(enumerate(items))
    return dice.choice(
        [items, tuple(items), keyed, collections.OrderedDict(keyed), Box(items), Pair(0, items)]
    )


def test_values_arrive_with_their_types():
    dice = random.Random(SEED)
    for _ in range(1000):
        value = random_value(dice, [*LEAVES, b"large" * 5000])
        assert repr(sent(value)) == repr(value), value


def test_tensors_and_arrays_arrive_as_writable_copies():
    numpy, torch = libraries()
    grid = torch.arange(12.0).view(3, 4)
    views = [grid.T, grid[1:], grid[1, 1], grid[:0], grid.expand(2, 3, 4), (grid * 1j).conj()]
    for tensor in [
        *views,
        grid.bfloat16(),
        grid > 3,
        torch.nn.Parameter(grid),
        torch.rand(3 << 20),
    ]:
        copy = sent([tensor, "after"])[0]
        assert copy.dtype == tensor.dtype and torch.equal(copy, tensor), tensor
        copy.zero_()
    assert grid.sum() == 66
    others = [
        numpy.array(["ab"]),
        numpy.array(3, ">i2"),
        numpy.float32(2),
        numpy.datetime64("2020"),
    ]
    for array in [grid.numpy().T, numpy.zeros((0, 2)), *others]:
        assert repr(sent(array)) == repr(array), array


def test_a_dataclass_keeps_attributes_that_are_not_fields():
    value = Derived(2)
    assert value.cached and vars(sent(value)) == {"width": 2, "hidden": 8}
    value.hidden = print
    raised(TypeError, lambda: sent(value), "['hidden']")


def test_state_dicts_keep_their_versions_and_shapes_their_type():
    _, torch = libraries()
    state = torch.nn.BatchNorm1d(2).state_dict()
    assert sent(state)._metadata == state._metadata
    assert sent(torch.Size([2, 3])).numel() == 6


def test_what_is_not_data_is_refused_by_name():
    numpy, torch = libraries()
    cycle = []
    cycle.append(cycle)
    freed = torch.ones(4)
    freed.untyped_storage().resize_(0)
    for value, words in [
        ([0, Box({"f": lambda: 0})], "the result[1]['item']['f'] (function)"),
        (torch.nn.ReLU(), "(ReLU)"),
        (torch.empty(1, device="meta"), "tensor.cpu()"),
        (torch.eye(2).to_sparse(), "dense"),
        (numpy.array([print]), "dtype is object"),
        (cycle, "itself"),
        (freed, "freed"),
    ]:
        raised(TypeError, lambda value=value: codec.encode(value), words)


def test_a_message_cannot_name_code():
    for builder, arguments in [
        ("eval", ("1",)),
        ("dataclass", ("this:Zen", {}, {})),
        ("dataclass", ("random:Random", {}, {})),
        ("enum", ("builtins:dict", ())),
        ("enum", ("builtins:print", "called")),
        ("bytearray", (1 << 40,)),
        ("array", ("|O8", (0,))),
    ]:
        head = struct.pack("<cq", b"x", 0)
        data = memoryview(head + codec.encode(builder) + codec.encode(arguments))
        raised(ValueError, lambda data=data: codec.decode(data))
    assert "this" not in sys.modules


def test_damaged_messages_raise_value_error():
    numpy, torch = libraries()
    dice, refused = random.Random(SEED), 0
    leaves = [*LEAVES, torch.ones(2, 3), torch.ones(0, 2), numpy.ones((2, 1)), numpy.int8(1)]
    for _ in range(500):
        value = random_value(dice, leaves)
        whole, decode = codec.encode(value), codec.decode
        cut = memoryview(whole)[: dice.randrange(len(whole))]
        raised(ValueError, functools.partial(decode, cut))
        for _ in range(20):
            data = bytearray(whole)
            for _ in range(dice.randint(1, 3)):
                data[dice.randrange(len(data))] = dice.choice(
                    [dice.randrange(256), *b"\0\1\xfftdx"]
                )
            try:
                decode(memoryview(data))
            except ValueError:
                refused += 1
    assert refused > 1000, refused
    raised(ValueError, lambda: codec.decode(memoryview(struct.pack("<cq", b"l", 1) * 100_000)))


def test_slices_agree_with_numpy():
    numpy, _ = libraries()
    dice = random.Random(SEED)
    for _ in range(300):
        region, array = Region.whole({"a": 3, "b": 5, "c": 4}), numpy.arange(60).reshape(3, 5, 4)
        for _ in range(2):
            starts = [dice.randrange(-size, size) for size in array.shape]
            key = tuple(dice.choice([at, slice(at, None, dice.randint(1, 3))]) for at in starts)
            region, array = region.select(dict(zip(region.sizes(), key))), array[key]
            assert region.ranks() == array.flatten().tolist()
            assert tuple(region.sizes().values()) == array.shape
