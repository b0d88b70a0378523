"""Reads the variables of the script's running functions."""

from __future__ import annotations

import argparse
import inspect
import sys
import traceback
from collections.abc import Iterator
from types import FrameType, SimpleNamespace
from typing import Any

from teson.common.own_code import is_user_file

_COPIES_LOCALS = sys.version_info < (3, 13)  # in `f_locals`


def of_script() -> Iterator[tuple[FrameType, Any]]:
    """Yields each of the script's frames on the stack, with its variables by name."""
    for frame, _ in traceback.walk_stack(sys._getframe()):
        if is_user_file(frame.f_code.co_filename):
            variables = frame.f_locals
            yield frame, variables
            if _COPIES_LOCALS and frame.f_code.co_flags & inspect.CO_OPTIMIZED:
                variables.clear()  # The copy would keep the last step's tensors alive.


def source_of(cls: type) -> str | None:
    """Returns the script's file that defines the class, "" for a namespace, or else None."""
    if cls in (argparse.Namespace, SimpleNamespace):
        return ""
    file = getattr(sys.modules.get(cls.__module__), "__file__", None)
    return file if is_user_file(file) else None
