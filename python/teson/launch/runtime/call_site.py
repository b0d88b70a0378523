"""Finds the line of the script, or of a library, that has called the job."""

from __future__ import annotations

import linecache
import os
import sys
import sysconfig
from types import FrameType

from teson.common import dependency
from teson.program import LIBRARY

_LIBRARIES = (*map(sysconfig.get_path, ("stdlib", "purelib", "platlib")), f"{LIBRARY.parent}/", "<")
_ADAPTED = "teson torch transformers accelerate peft trl tqdm yaml dataclasses json".split()


def is_adapted(frame: FrameType) -> bool:
    """Whether the frame runs a library that must believe that it is the only process."""
    return str(frame.f_globals.get("__name__")).partition(".")[0] in _ADAPTED


def is_user_file(file: object) -> bool:
    """Whether a source file is the script's own, and no installed library's."""
    return isinstance(file, str) and not file.startswith(_LIBRARIES) and "-packages" not in file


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


def source_line(frame: FrameType) -> str:
    """Returns the code that the frame is running, without a comment."""
    return linecache.getline(frame.f_code.co_filename, frame.f_lineno).partition("#")[0].strip()
