"""Finds the line of the script, or of a library, that has called the job."""

from __future__ import annotations

import functools
import linecache
import os
import sys
import sysconfig
import traceback
from importlib.util import find_spec
from pathlib import Path
from types import FrameType

from teson.common import dependency
from teson.program import LIBRARY

_LIBRARIES = (*map(sysconfig.get_path, ("stdlib", "purelib", "platlib")), f"{LIBRARY.parent}/", "<")
_ADAPTED = "teson torch transformers accelerate peft trl tqdm yaml dataclasses json".split()
# These libraries change files on behalf of their callers.
_OPENERS = sys.stdlib_module_names | {"teson", "jsonlines", "numpy", "pandas"}


def is_adapted(frame: FrameType) -> bool:
    """Whether the frame runs a library that must see a single process, such as transformers."""
    return str(frame.f_globals.get("__name__")).partition(".")[0] in _ADAPTED


def is_user_file(file: object) -> bool:
    """Whether a source file is the script's own, and no installed library's."""
    if not isinstance(file, str) or file.startswith(_LIBRARIES) or "-packages" in file:
        return False
    return not _is_installed_elsewhere(file)


@functools.cache
def _is_installed_elsewhere(file: str) -> bool:
    """Whether `file` is from `pip install --target`, or from a checkout of an adapted library.

    Any other checkout may be the user's own project, even if the checkout is installed."""
    for folder in Path(file).absolute().parents:
        if folder.name in _ADAPTED and (spec := find_spec(folder.name)):
            if spec.origin == str(folder / "__init__.py"):
                return True
        if f"\n{os.path.relpath(file, folder)}," in _installed_in(folder):
            return True
    return False


@functools.cache
def _installed_in(folder: Path) -> str:
    """Returns pip's RECORD files for `folder`. Each line begins with an installed file's path."""
    records = folder.glob("*.dist-info/RECORD") if str(folder) in sys.path else ()
    return "".join("\n" + each.read_text(errors="replace") for each in records)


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


def is_scripts_call() -> bool:
    """Whether the script's own code has asked for the running operation on a file."""
    for frame, _ in traceback.walk_stack(sys._getframe()):
        if str(frame.f_globals.get("__name__")).partition(".")[0] not in _OPENERS:
            return is_user_file(frame.f_code.co_filename)
    return False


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
