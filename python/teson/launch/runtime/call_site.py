"""Finds the line of the script, or of a library, that has called the job."""

from __future__ import annotations

import linecache
import os
import sys
import traceback
from types import FrameType

from teson.common import dependency
from teson.common.own_code import ADAPTED, is_user_file


def is_adapted(frame: FrameType) -> bool:
    """Whether the frame runs a library that must see a single process, such as transformers."""
    return str(frame.f_globals.get("__name__")).partition(".")[0] in ADAPTED


def is_internal(frame: FrameType) -> bool:
    """Whether the frame runs code of this package, at any depth, or the wrapper of a patch."""
    if frame.f_globals is vars(dependency):
        return True
    return f"{frame.f_globals.get('__package__')}.".startswith("teson.launch.")


def caller() -> FrameType:
    """Returns the innermost frame outside this package."""
    frame = sys._getframe()
    while frame.f_back and is_internal(frame):
        frame = frame.f_back
    return frame


def location(frame: FrameType) -> str:
    """Returns the frame's file and line for messages, as in "train.py:12"."""
    return f"{os.path.basename(frame.f_code.co_filename)}:{frame.f_lineno}"


def script_location() -> str:
    """Returns the `location` of the script's innermost frame, or else that of the `caller`."""
    frames = (frame for frame, _ in traceback.walk_stack(caller()) if not is_internal(frame))
    return location(next((f for f in frames if is_user_file(f.f_code.co_filename)), caller()))


def source_line(frame: FrameType) -> str:
    """Returns the code that the frame is running, without a comment."""
    return linecache.getline(frame.f_code.co_filename, frame.f_lineno).partition("#")[0].strip()
