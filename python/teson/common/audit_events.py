"""Listens to single audit events of Python, at no cost for the others (python/audit_events.cpp)."""

from __future__ import annotations

import ctypes
import weakref
from collections.abc import Callable

from teson.program import LIBRARY

# Native code would keep a listener beyond Python's end, and with it the script's unflushed files.
_listeners: list[Callable[..., object]] = []


def on_audit_event(event: str, listener: Callable[..., object]) -> None:
    """Calls `listener` with the arguments of each later `event`. Its exception aborts the call."""
    add = ctypes.PyDLL(str(LIBRARY.with_name("audit_events.so"))).teson_on_audit_event
    _listeners.append(listener)
    add(event.encode(), ctypes.py_object(weakref.ref(listener)))
