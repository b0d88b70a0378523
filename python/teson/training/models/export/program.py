"""A forward pass as a list of ATen calls, which teson-worker interprets."""

# A program serves batches of one shape, which `batch` describes. The tensors of a batch lie in one
# buffer of `batch_bytes`. `loss` and `count` are lists of calls, and the last call of each gives
# the summed loss or the number of targets:
#
#   {"op": "aten::add.Tensor", "args": {"self": {"value": 7}, "other": 1e-05}, "no_grad": true}
#
# An argument is JSON's own, {"value": N} for the result of an earlier call, {"float": "-inf"} for a
# number that is not finite, or "device". The `op` is one of these:
#
#   aten::NAME        An ATen operator, except from_file. Omitted arguments take their defaults.
#   parameter         Entry `index` of model.json's `parameters`, in the compute dtype.
#   input, constant   A tensor with `dtype` and `shape`, at byte `offset` of the batch or of the
#                     .bin file.
#   getitem           Element `index` of the result `of`.
#   teson::attention  Causal attention of `query`, `key` and `value` with `scale`, within a `window`
#                     unless that is 0, and within documents if `packed`. `dropout_p` is optional,
#                     and only for CPUs.

from __future__ import annotations

import enum
import math
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, BinaryIO

import torch
from torch.utils._pytree import tree_leaves, tree_map_only

from teson.common.mapped_file import bytes_of

GETITEM = "getitem"
ATTENTION = "teson::attention"

# The numbers of c10::ScalarType, c10::Layout and c10::MemoryFormat.
_DTYPES = "uint8 int8 int16 int32 int64 float16 float32 float64 complex32 complex64 complex128 bool"
ENUMS: dict[object, int] = {
    **{getattr(torch, name): number for number, name in enumerate(_DTYPES.split())},
    torch.bfloat16: 15,
    torch.strided: 0,
    torch.contiguous_format: 0,
    torch.preserve_format: 1,
    torch.channels_last: 2,
    torch.channels_last_3d: 3,
}


class Unsupported(Exception):
    """The compiler cannot serve this model. The text completes "hooks, because …"."""


class Source(enum.Flag):
    """What a value depends on."""

    NOTHING = 0
    BATCH = enum.auto()
    POSITIONS = enum.auto()  # the positions of a packed batch, and nothing else of it
    FROZEN = enum.auto()
    TRAINED = enum.auto()
    CHANCE = enum.auto()


@dataclass(eq=False)
class Value:
    """A call and its result. `op` is an OpOverload, or one of "parameter", "constant", "input",
    GETITEM and ATTENTION."""

    op: Any
    args: dict[str, Any]
    like: Any = None  # a fake tensor with the result's shape, where it is known
    sources: Source = Source.NOTHING
    needs: list[Value] = field(default_factory=list)  # its arguments, and the writes to them
    grad: bool = True
    problem: str = ""  # why it cannot be run, which matters only if something needs it

    @property
    def operand(self) -> Any:
        """The first argument of most operators, which ATen's schemas call `self`."""
        return self.args["self"]

    def is_a(self, *ops: Any) -> bool:
        return any(self.op is op for op in ops)


def _storage_of(value: Value) -> int:
    like = value.like
    return like.untyped_storage()._cdata if isinstance(like, torch.Tensor) else id(value)


class Program:
    def __init__(self) -> None:
        self.values: list[Value] = []
        self.grad = True  # of the calls that are added
        self._effects: list[Value] = []
        self._last_writes: dict[int, Value] = {}

    def add(self, value: Value) -> Value:
        arguments = [x for x in tree_leaves(value.args) if isinstance(x, Value)]
        writes = [self._last_writes.get(_storage_of(argument)) for argument in arguments]
        value.needs = arguments + [write for write in writes if write is not None]
        value.grad = self.grad
        for needed in value.needs:
            value.sources |= needed.sources
        # Random calls stay even if unread, so that the others draw what eager PyTorch draws.
        if _is_random(value):
            value.sources |= Source.CHANCE
            self._effects.append(value)
        for argument in getattr(getattr(value.op, "_schema", None), "arguments", ()):
            if argument.alias_info is not None and argument.alias_info.is_write:
                self._effects.append(value)
                for written in tree_leaves(value.args[argument.name]):
                    self._last_writes[_storage_of(written)] = value
        self.values.append(value)
        return value

    def call(self, op: Any, /, *args: Any, **kwargs: Any) -> Value:
        names = (argument.name for argument in op._schema.arguments)
        return self.add(Value(op, {**dict(zip(names, args)), **kwargs}))

    def is_written(self, *values: Value) -> bool:
        return any(_storage_of(value) in self._last_writes for value in values)

    def can_repeat(self, *calls: Value) -> bool:
        """Whether making these calls again now would give the same results and gradients."""
        return all(
            call.grad == self.grad and not self.is_written(call, *call.needs) for call in calls
        )

    def needed_for(self, results: Iterable[Value]) -> list[Value]:
        needed = set(results)
        for value in reversed(self.values):
            if value in needed:
                needed.update(value.needs)
        return [value for value in self.values if value in needed]

    def live(self, result: Value) -> list[Value]:
        return self.needed_for([result, *self._effects])

    def evaluate(self, result: Value, given: Mapping[Value, torch.Tensor]) -> Any:
        """Runs the calls behind a value that depends on constants and on `given` alone."""
        known: dict[Value, Any] = dict(given)
        for value in self.needed_for([result]):
            if value in known or value.op == "input":
                continue
            if value.problem:
                raise Unsupported(value.problem)
            args = tree_map_only(Value, known.__getitem__, value.args)
            if value.op == "constant":
                known[value] = args["tensor"].clone()
            elif value.op == GETITEM:
                known[value] = args["of"][args["index"]]
            else:
                known[value] = value.op(**args)
        return known[result]


def _is_random(value: Value) -> bool:
    if value.op == ATTENTION:
        return "dropout_p" in value.args
    if torch.Tag.nondeterministic_seeded not in getattr(value.op, "tags", ()):
        return False
    names = {argument.name for argument in value.op._schema.arguments}
    if "dropout_p" in names:
        return bool(value.args.get("dropout_p"))
    return "train" not in names or bool(value.args["train"])


def encode(values: list[Value], constants: BinaryIO) -> list[dict[str, Any]]:
    """Returns the calls as JSON, and appends their constants to a file. The last is the result."""
    numbers = {value: number for number, value in enumerate(values)}
    return list(_encode_calls(values, numbers, constants))


def _encode_calls(
    values: list[Value], numbers: Mapping[Value, int], constants: BinaryIO
) -> Iterator[dict[str, Any]]:
    for value in values:
        if value.problem:
            raise Unsupported(value.problem)
        if value.op == "constant":
            tensor = value.args["tensor"].detach().contiguous()
            args = {"dtype": tensor.dtype, "shape": tensor.shape, "offset": constants.tell()}
            constants.write(bytes_of(tensor))
        else:
            args = value.args
        name = value.op if isinstance(value.op, str) else value.op.name()
        call = {"op": name, "args": {key: _encode(x, numbers) for key, x in args.items()}}
        yield call if value.grad else {**call, "no_grad": True}


def _encode(x: Any, numbers: Mapping[Value, int]) -> Any:
    if isinstance(x, Value):
        return {"value": numbers[x]}
    if isinstance(x, (list, tuple)):
        return [_encode(one, numbers) for one in x]
    if isinstance(x, float) and not math.isfinite(x):
        return {"float": repr(x)}
    if isinstance(x, torch.device):
        return "device"
    if x is None or isinstance(x, (bool, int, float, str)):
        return x
    if isinstance(x, (torch.dtype, torch.layout, torch.memory_format)) and x in ENUMS:
        return ENUMS[x]
    raise Unsupported(f"an operator takes {x!r}, which a graph cannot hold")
