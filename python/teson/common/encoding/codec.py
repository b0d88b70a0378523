"""Serializes the values that `teson launch` stores and sends, as data and never as code.

Actors' messages do not use this format; see message/ for those.

An encoded value begins with a tag byte and a little-endian 64-bit word. Depending on the tag, the
word is the value itself, the number of bytes that follow, or the number of values that follow.

A type without a tag of its own, such as a dataclass or a tensor, has the tag `x` and two values:
the name of a *builder* function in this file, and the builder's arguments. The elements of an array
follow as raw bytes. Decoding imports no module that the data names, and runs no user's constructor.
"""

from __future__ import annotations

import builtins
import collections
import dataclasses
import datetime
import enum
import functools
import itertools
import pathlib
import struct
import sys
from collections.abc import Callable, Iterable
from typing import Any

from . import arrays, names

# It has `frozendict` from Python 3.15 on, and no class before.
FROZEN_DICTS: tuple[Any, ...] = (builtins.frozendict,) if sys.version_info >= (3, 15) else ()

_WORD, _REAL = struct.Struct("<cq"), struct.Struct("<cd")
_pack, _unpack, _HEAD_BYTES = _WORD.pack, _WORD.unpack_from, _WORD.size
_NONE = _pack(b"n", 0)
_TAG_OF: dict[type, bytes] = {tuple: b"t", list: b"l", set: b"e", frozenset: b"z"}
_COLLECTION_OF = {tag: cls for cls, tag in _TAG_OF.items()}


class _Unsendable(Exception):
    """A part of the value cannot be encoded. `path` has the keys that lead to that part."""

    def __init__(self, kind: str, remedy: str) -> None:
        self.kind, self.remedy = kind, remedy
        self.path: list[object] = []


def encode(value: object) -> bytes:
    """Returns the encoded value, or raises a TypeError that names the part that is not data."""
    pieces: list[Any] = []
    try:
        _write(value, pieces)
    except _Unsendable as error:
        place = "".join(f"[{key!r}]" for key in error.path)
        raise TypeError(f"cannot send the result{place} ({error.kind}): {error.remedy}") from None
    except RecursionError:
        raise TypeError(
            "cannot send the result: it contains itself, or is nested too deeply"
        ) from None
    return arrays.to_bytes(*arrays.gather(pieces))


def decode(data: memoryview) -> Any:
    """Returns a value that shares no memory with `data`, or raises ValueError."""
    try:
        value, end = _read(data, 0)
    except Exception as error:
        raise ValueError(f"cannot decode a message: {error}") from error
    if end != len(data):
        raise ValueError(f"cannot decode a message: it ends after {end} of {len(data)} bytes")
    return value


def _write(value: Any, out: list[Any]) -> None:
    cls = type(value)
    if value is None:
        out.append(_NONE)
    elif cls is int and -(1 << 63) <= value < 1 << 63:
        out.append(_pack(b"i", value))
    elif cls in _TAG_OF:
        out.append(_pack(_TAG_OF[cls], len(value)))
        for index, item in enumerate(value):
            try:
                _write(item, out)
            except _Unsendable as error:
                error.path.insert(0, index)
                raise
    elif cls is dict:
        out.append(_pack(b"d", len(value)))
        for key, item in value.items():
            try:
                _write(key, out)
                _write(item, out)
            except _Unsendable as error:
                error.path.insert(0, key)
                raise
    elif cls is str:
        data = value.encode(errors="surrogatepass")
        out += _pack(b"s", len(data)), data
    elif cls is float:
        out.append(_REAL.pack(b"f", value))
    elif cls is bool:
        out.append(_pack(b"?", value))
    elif cls is bytes:
        out += _pack(b"b", len(value)), value
    else:
        _write_built(value, out)


def _write_built(value: Any, out: list[Any]) -> None:
    try:
        builder, arguments, block = _take_apart(value)
    except TypeError as error:
        raise _Unsendable(type(value).__qualname__, str(error)) from None
    out.append(_pack(b"x", block.size if block else 0))
    _write(builder, out)
    try:
        _write(tuple(arguments), out)
    except _Unsendable as error:
        del error.path[0]
        raise
    if block:
        out.append(block)


def _take_apart(value: Any) -> tuple[str, Iterable[object], arrays.Block | None]:
    """Returns the name of the value's builder, the builder's arguments, and an array's memory."""
    cls = type(value)
    if cls in _STANDARD:
        return cls.__name__, _STANDARD[cls][0](value), None
    if dataclasses.is_dataclass(cls) and cls.__new__ is object.__new__:
        fields = {field.name: getattr(value, field.name) for field in dataclasses.fields(cls)}
        return "dataclass", (names.name_of(cls), fields, _other_attributes(value, fields)), None
    if isinstance(value, enum.Enum):
        return "enum", (names.name_of(cls), value.value), None
    if isinstance(value, tuple) and hasattr(cls, "_fields"):
        return "namedtuple", (names.name_of(cls), tuple(value)), None
    # Another thread may be halfway through importing torch or NumPy. So a library's attributes are
    # read only if the value's type comes from that library.
    library = cls.__module__.partition(".")[0]
    module: Any = sys.modules.get(library)
    if library == "torch" and cls in (module.Tensor, module.nn.Parameter):
        return ("tensor", *arrays.from_tensor(value))
    if library == "torch" and cls is module.dtype:
        return "dtype", [str(value).removeprefix("torch.")], None
    if library == "torch" and cls is module.Size:
        return "shape", value, None
    if library == "numpy" and (cls is module.ndarray or isinstance(value, module.generic)):
        return ("array" if cls is module.ndarray else "scalar", *arrays.from_array(value))
    raise TypeError("it is not data; use built-in containers, dataclasses, tensors or arrays")


def _other_attributes(value: object, fields: dict[str, object]) -> dict[str, object]:
    """Returns what `__post_init__` or later code has added to a dataclass, except for caches."""
    cls = type(value)
    return {
        name: item
        for name, item in getattr(value, "__dict__", {}).items()
        if name not in fields
        and name != "__orig_class__"
        and not isinstance(getattr(cls, name, None), functools.cached_property)
    }


def _read(data: memoryview, at: int) -> tuple[Any, int]:
    """Returns the value that begins at the offset `at`, and the offset after that value."""
    tag, word = _unpack(data, at)
    at += _HEAD_BYTES
    if tag == b"n":
        return None, at
    if tag == b"i":
        return word, at
    if tag == b"f":
        return _REAL.unpack_from(data, at - _HEAD_BYTES)[1], at
    if tag == b"?":
        return bool(word), at
    if not 0 <= word <= len(data) - at:
        raise ValueError(f"a length of {word} at byte {at} of {len(data)}")
    if tag in _COLLECTION_OF:
        items = []
        for _ in range(word):
            item, at = _read(data, at)
            items.append(item)
        return _COLLECTION_OF[tag](items), at
    if tag == b"d":
        entries = {}
        for _ in range(word):
            key, at = _read(data, at)
            entries[key], at = _read(data, at)
        return entries, at
    if tag == b"s":
        return str(data[at : at + word], errors="surrogatepass"), at + word
    if tag == b"b":
        return bytes(data[at : at + word]), at + word
    if tag != b"x":
        raise ValueError(f"an unknown tag {tag!r}")
    builder, at = _read(data, at)
    arguments, at = _read(data, at)
    if type(arguments) is not tuple:
        raise ValueError("a builder without arguments")
    if builder in _ARRAY_BUILDERS:
        return _ARRAY_BUILDERS[builder](data[at : at + word], *arguments), at + word
    return _BUILDERS[builder](*arguments), at


class NotAlike(Exception):
    """Messages differ in more than their numbers."""


class _Same(list[Any]):
    """The values of a field that is immutable, and equal in all messages."""


class Columns:
    """Decodes many messages of one length that differ only in their numbers, field by field.

    A field then costs one pass of native code over all messages, and no call for each message."""

    def __init__(self, messages: list[bytes], build: Callable[[Any], list[Any]]) -> None:
        """`build` gets a value that all messages have as an `x`, and returns each message's."""
        self._first = memoryview(messages[0])
        self._count = len(messages)
        self._rows = bytearray().join(messages)  # Numbers are cleared once they have been read.
        self._build = build

    def decode(self) -> list[Any]:
        """Returns the messages' values, or raises NotAlike. The first message must be valid."""
        values, size = self._read(0)
        if self._rows != self._rows[:size] * self._count:
            raise NotAlike
        return values

    def _read(self, start: int) -> tuple[list[Any], int]:
        tag, word = _unpack(self._first, start)
        at = start + _HEAD_BYTES
        if tag in (b"i", b"f"):
            numbers = self._take_numbers(start + len(tag), "q" if tag == b"i" else "d")
            is_same = tag == b"i" and numbers.count(word) == self._count
            return _Same(numbers) if is_same else numbers, at
        if tag not in _COLLECTION_OF and tag != b"d":
            value, at = _read(self._first, start)
            return self._build(value) if tag == b"x" else _Same([value] * self._count), at

        columns = []
        for _ in range(2 * word if tag == b"d" else word):
            column, at = self._read(at)
            columns.append(column)
        if tag == b"t" and all(type(each) is _Same for each in columns):
            return _Same([tuple(each[0] for each in columns)] * self._count), at
        if not columns:
            empty = _COLLECTION_OF.get(tag, dict)
            return [empty() for _ in range(self._count)], at
        if tag == b"d":
            return list(map(dict, map(zip, zip(*columns[::2]), zip(*columns[1::2])))), at
        return list(map(_COLLECTION_OF[tag], zip(*columns))), at

    def _take_numbers(self, at: int, code: str) -> list[Any]:
        size = len(self._first)
        width = struct.calcsize(f"<{code}")
        rows = struct.iter_unpack(f"<{at}x{code}{size - at - width}x", self._rows)
        numbers = list(itertools.chain.from_iterable(rows))
        for place in range(at, at + width):
            self._rows[place::size] = bytes(self._count)
        return numbers


def _dataclass(name: str, fields: dict[str, object], others: dict[str, object]) -> object:
    cls = names.find_class(name)
    if list(fields.keys()) != [field.name for field in dataclasses.fields(cls)]:
        raise ValueError(f"{name} has other fields here; run the same code on all hosts")
    value: object = object.__new__(cls)
    for field, item in fields.items():
        object.__setattr__(value, field, item)
    if others:
        vars(value).update(others.items())
    return value


def _ordered_dict(entries: dict[object, object], metadata: object) -> object:
    value = collections.OrderedDict(entries.items())
    # A state_dict's metadata holds its modules' versions. Without the metadata, load_state_dict
    # would assume an old format and convert the entries.
    if metadata is not None:
        vars(value)["_metadata"] = metadata
    return value


def _enum(name: str, value: object) -> object:
    cls = names.find_class(name)
    if not issubclass(cls, enum.Enum):
        raise ValueError(f"{name} is not an Enum")
    return cls(value)


def _namedtuple(name: str, items: tuple[object, ...]) -> object:
    cls: Any = names.find_class(name)
    if len(items) != len(cls._fields):
        raise ValueError(f"{name} has other fields here; run the same code on all hosts")
    return tuple.__new__(cls, items)


# For each type of the standard library: a function that returns a value's arguments, and the
# builder that makes the value from those arguments.
_STANDARD: dict[type, tuple[Callable[[Any], Iterable[object]], Callable[..., object]]] = {
    int: (lambda value: [hex(value)], lambda digits: int(digits, 16)),
    complex: (lambda value: (value.real, value.imag), complex),
    bytearray: (lambda value: [bytes(value)], lambda data: bytearray(memoryview(data))),
    range: (lambda value: (value.start, value.stop, value.step), range),
    slice: (lambda value: (value.start, value.stop, value.step), slice),
    collections.OrderedDict: (
        lambda value: (dict(value), getattr(value, "_metadata", None)),
        _ordered_dict,
    ),
    collections.Counter: (
        lambda value: [dict(value)],
        lambda counts: collections.Counter({**counts}),
    ),
    **{cls: (lambda value: [dict(value)], cls) for cls in FROZEN_DICTS},
    collections.deque: (lambda value: (list(value), value.maxlen), collections.deque),
    datetime.timedelta: (
        lambda value: (value.days, value.seconds, value.microseconds),
        datetime.timedelta,
    ),
    pathlib.PosixPath: (lambda value: [str(value)], pathlib.PosixPath),
}
_BUILDERS: dict[str, Callable[..., object]] = {
    **{cls.__name__: build for cls, (_, build) in _STANDARD.items()},
    "dataclass": _dataclass,
    "enum": _enum,
    "namedtuple": _namedtuple,
    "dtype": arrays.to_torch_dtype,
    "shape": arrays.to_torch_size,
}
_ARRAY_BUILDERS: dict[str, Callable[..., object]] = {
    "tensor": arrays.to_tensor,
    "array": arrays.to_array,
    "scalar": lambda *arguments: arrays.to_array(*arguments)[()],
}
