"""Loads the C++ actor runtime with ctypes. The C interface is implemented in python/actors/.

Messages take the direct functions of messages.cpp, such as `call` and `cast` (a call without a
reply). All other operations are rare, and pass through `control` as JSON.
"""

from __future__ import annotations

import ctypes
import json
import pathlib
from collections.abc import Callable
from ctypes import c_bool, c_char_p, c_double, c_int64, c_size_t, c_uint32, c_uint64, c_void_p
from typing import Any

PACKAGE = pathlib.Path(__file__).absolute().parent.parent
# Python runs signal handlers only between calls, so no native call waits longer than this.
WAIT_SECONDS_MAX = 0.05

_CALLBACKS = (
    ctypes.CFUNCTYPE(None, c_uint64, c_uint32, c_void_p, c_size_t, c_void_p),
    ctypes.CFUNCTYPE(None, c_uint64),
    ctypes.CFUNCTYPE(None, c_uint64, c_uint64, c_char_p),
)
_kept_alive: list[object] = []
Arrival = c_uint64 * 4  # rank, address, size, whether it is an error

try:
    _library = ctypes.CDLL(str(PACKAGE / "actors.so"))
except OSError as error:
    raise ImportError(
        f"{error}. Install Tesón with pip, or run `make programs` and start with `teson run`"
    ) from None


def _function(name: str, result: Any, *arguments: Any) -> Any:
    return ctypes.CFUNCTYPE(result, *arguments)((f"teson_actor_{name}", _library))


call = _function("call", c_void_p, c_void_p, c_void_p, c_int64)
cast = _function("cast", c_char_p, c_void_p, c_void_p, c_int64)
answer = _function("answer", None, c_void_p, c_void_p, c_int64)
fail = _function("fail", None, c_char_p)
next_reply = _function("next", c_bool, c_void_p, c_double, c_void_p)
drop = _function("drop", None, c_void_p)
waker = _function("waker", c_void_p, c_void_p)
drop_waker = _function("drop_waker", None, c_void_p)
notify = _function("notify", None, c_void_p, c_void_p, c_uint64)
woken = _function("woken", c_uint64, c_void_p)
_control = _function("control", c_char_p, c_char_p, c_char_p)


def init(*functions: Callable[..., None]) -> None:
    """Gives the runtime its callbacks, in the order of `Callbacks` in binding.h."""
    _kept_alive[:] = (wrap(function) for wrap, function in zip(_CALLBACKS, functions))
    _function("init", None, *_CALLBACKS)(*_kept_alive)


def control(operation: str, **request: object) -> Any:
    """Runs an operation of control.cpp."""
    result = json.loads(_control(operation.encode(), json.dumps(request).encode()))
    if "error" in result:
        raise RuntimeError(result["error"])
    return result["value"]


def target(procs: list[int], actor: int, endpoint: int) -> object:
    """Returns the first argument of `call` and `cast`."""
    return (c_uint64 * (3 + len(procs)))(actor, endpoint, len(procs), *procs)
