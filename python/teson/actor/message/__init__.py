"""Encodes the messages of actors, which are pickles.

The runtime authenticates a message before `decode` sees it (teson/actor/dynamic.h). Checkpoints
and the traffic of training never pass through this package.
"""

from __future__ import annotations

import collections
import functools
import pickle
from typing import Any, cast

from teson.common.encoding.arrays import Message, to_bytes

# Plain pickle is enough for these types.
_SCALARS = frozenset({type(None), bool, int, float, str})
_NONE = pickle.dumps(None)
# Picklers are reused, since making a pickler takes longer than sending a small message.
_idle_picklers: collections.deque[Any] = collections.deque(maxlen=8)
_SMALL_BYTES_MAX = 1024
_NAMES_GLOBAL = ord(pickle.STACK_GLOBAL)


@functools.cache
def _picklers() -> Any:
    """Imports cloudpickle late: `teson launch` needs only codec.py, and works without it."""
    from . import script_globals

    return script_globals


def encode(value: object, subject: str = "the result") -> Message:
    """Returns a message, which may point into the memory of the value's tensors.

    `subject` names the value in the TypeError for a value that cannot be pickled.
    """
    if value is None:
        return _NONE, len(_NONE)
    if type(value) in _SCALARS:
        data = pickle.dumps(value)
        return data, len(data)
    try:
        pickler = _idle_picklers.pop()
    except IndexError:
        pickler = _picklers().MessagePickler()
    encoded = _pickle(pickler, value, subject)
    pickler.reset()
    _idle_picklers.append(pickler)
    return encoded


def encode_call(
    name: str, part: bytes, args: tuple[object, ...], kwargs: dict[str, Any]
) -> Message:
    """Encodes a call. `part` is the pickled Region that is called, or empty for the whole mesh."""
    if _SCALARS.issuperset(map(type, (*args, *kwargs.values()))):
        data = pickle.dumps((part, args, kwargs))
        return data, len(data)
    return encode((part, args, kwargs), f"the arguments of {name}")


def dumps(value: object, subject: str = "the value") -> bytes:
    return to_bytes(*encode(value, subject))


def dumps_by_value(value: object, subject: str) -> bytes:
    """Copies the script's code into the message if possible, so the receiver need not import it."""
    return to_bytes(*_pickle(_picklers().pickling.Pickler(), value, subject))


def warn_of_own_settings(cls: type) -> None:
    _picklers().warn_of_own_settings(cls)


def _pickle(pickler: Any, value: object, subject: str) -> Message:
    try:
        return cast(Message, pickler.encode(value))
    except Exception as first:
        # The script's code may use a global that cannot be pickled, but that importing it creates.
        pickler = _picklers().MessagePickler()
        pickler.problem = repr(first)
        try:
            return cast(Message, pickler.encode(value))
        except Exception as error:
            raise TypeError(f"cannot send {subject}: {error}") from first


def decode(data: bytes | memoryview) -> Any:
    if len(data) <= _SMALL_BYTES_MAX:
        small = bytes(data)
        if small == _NONE:
            return None
        # Without this opcode, a pickle names no function, and so needs no imports or tensors.
        if _NAMES_GLOBAL not in small:
            return pickle.loads(small)
    return _picklers().pickling.load(memoryview(data))
