"""Tells the script's own code from that of installed libraries."""

from __future__ import annotations

import functools
import os
import site
import sys
import sysconfig
import traceback
from importlib.util import find_spec
from pathlib import Path

from teson.common.file_events import muted
from teson.program import LIBRARY

ADAPTED = "teson torch transformers accelerate peft trl tqdm yaml dataclasses json".split()
_FOLDERS = (
    *map(sysconfig.get_path, ("stdlib", "purelib", "platlib")),
    *site.getsitepackages(),
    site.getusersitepackages(),
    LIBRARY.parent,
)
_LIBRARIES = (*(f"{folder}/" for folder in _FOLDERS), "<")
# These libraries change files on behalf of their callers.
_OPENERS = sys.stdlib_module_names | {"teson", "jsonlines", "numpy", "pandas"}


def is_user_file(file: object) -> bool:
    """Whether a source file is the script's own, and no installed library's."""
    if not isinstance(file, str) or file.startswith(_LIBRARIES):
        return False
    return not _is_installed_elsewhere(file)


def is_scripts_call() -> bool:
    """Whether the script's own code has asked for the running operation on a file."""
    for frame, _ in traceback.walk_stack(sys._getframe()):
        if str(frame.f_globals.get("__name__")).partition(".")[0] not in _OPENERS:
            return is_user_file(frame.f_code.co_filename)
    return False


@functools.cache
def _is_installed_elsewhere(file: str) -> bool:
    """Whether `file` is from `pip install --target`, or from a checkout of an adapted library.

    Any other checkout may be the user's own project, even if the checkout is installed."""
    for folder in Path(file).absolute().parents:
        if folder.name in ADAPTED and (spec := find_spec(folder.name)):
            if spec.origin == str(folder / "__init__.py"):
                return True
        if f"\n{os.path.relpath(file, folder)}," in _installed_in(folder):
            return True
    return False


@functools.cache
def _installed_in(folder: Path) -> str:
    """Returns pip's RECORD files for `folder`. Each line begins with an installed file's path."""
    records = folder.glob("*.dist-info/RECORD") if str(folder) in sys.path else ()
    with muted():  # The script has not read these files.
        return "".join("\n" + each.read_text(errors="replace") for each in records)
