"""Immutable values of the standard library, NumPy and torch, which refer to no other object."""

from __future__ import annotations

import datetime
import decimal
import fractions
import io
import pathlib
import pickle
import re
import uuid
from typing import Any

import numpy
import torch

from teson.common.encoding.codec import FROZEN_DICTS
from teson.launch.state.variables import ATOMS

_CLASSES = (
    *(complex, range, slice, decimal.Decimal, fractions.Fraction, uuid.UUID, torch.Size),
    *(datetime.date, datetime.time, datetime.datetime, datetime.timedelta, datetime.timezone),
    *(pathlib.PosixPath, pathlib.PurePosixPath, torch.device, numpy.dtype),
)
_TYPES = frozenset({*_CLASSES, re.Pattern, torch.dtype})
_DTYPES = [each for each in vars(torch).values() if type(each) is torch.dtype]


def _scalar(dtype: numpy.dtype[Any], data: bytes) -> object:
    return numpy.frombuffer(data, dtype)[0] if data else dtype.type()


# The allow-list. A pickle refers to these by names that no Python version changes.
_ALLOWED: dict[str, Any] = {
    **{cls.__name__: cls for cls in _CLASSES},
    **{str(dtype): dtype for dtype in _DTYPES},
    "pattern": re.compile,
    "scalar": _scalar,
}
_NAMES = {id(value): name for name, value in _ALLOWED.items()}


class _Pickler(pickle.Pickler):
    def persistent_id(self, value: object) -> str | None:
        return _NAMES.get(id(value))

    def reducer_override(self, value: Any) -> Any:
        if type(value) is re.Pattern:
            return re.compile, (value.pattern, value.flags)
        if isinstance(value, numpy.generic):
            return _scalar, (value.dtype, value.tobytes())
        if isinstance(value, pathlib.PurePath):
            return type(value), (str(value),)
        if type(value) is uuid.UUID:
            return uuid.UUID, (value.hex,)
        if not is_constant(value):  # as a time zone of another library
            raise pickle.PicklingError(type(value).__name__)
        return NotImplemented


class _Unpickler(pickle.Unpickler):
    def persistent_load(self, name: str) -> object:
        return _ALLOWED[name]

    def find_class(self, module: str, name: str) -> Any:
        raise pickle.UnpicklingError(f"a checkpoint names {module}.{name}")


def is_constant(value: object) -> bool:
    return type(value) in _TYPES or issubclass(type(value), (numpy.generic, numpy.dtype))


def is_immutable(value: Any) -> bool:
    if type(value) in FROZEN_DICTS:
        return is_immutable(tuple(value.items()))
    if isinstance(value, tuple):
        return all(map(is_immutable, value))
    return type(value) in ATOMS or is_constant(value)


def dumps(value: object) -> bytes:
    """Raises PicklingError if the constant has a part that is none."""
    file = io.BytesIO()
    _Pickler(file, protocol=4).dump(value)
    return file.getvalue()


def loads(data: bytes) -> Any:
    return _Unpickler(io.BytesIO(data)).load()


def are_same(left: Any, right: Any) -> bool:
    """Whether both are one object, or immutable and equal."""
    if left is right or type(left) is not type(right):
        return left is right
    if type(left) in FROZEN_DICTS:
        return are_same(tuple(left.items()), tuple(right.items()))
    if isinstance(left, tuple):
        return len(left) == len(right) and all(map(are_same, left, right))
    if isinstance(left, (float, numpy.generic)):  # `==` fails for NaN.
        return repr(left) == repr(right)
    is_immutable = type(left) in (*ATOMS, frozenset) or is_constant(left)
    return is_immutable and bool(left == right)
