"""Tells which of a script's files have been edited since its state was saved."""

from __future__ import annotations

import linecache
import os
import sys
import zlib
from types import ModuleType


def source_files(command: list[str]) -> dict[str, str]:
    """Returns the paths of the script and of the modules that it has imported from its folder."""
    files = {}
    script = command[0]
    if script == "-m":
        root = os.getcwd()
    else:
        root = os.path.dirname(os.path.realpath(script))
        files[os.path.basename(script)] = script

    for name, module in list(sys.modules.items()):
        if not issubclass(type(module), ModuleType):
            continue
        # A lazy module would import something for getattr().
        path = object.__getattribute__(module, "__dict__").get("__file__")
        # The package's name rules out libraries in a virtual environment below the root.
        prefix = os.path.join(root, "" if name == "__main__" else name.partition(".")[0])
        if isinstance(path, str) and path.startswith(prefix) and path.endswith(".py"):
            files.setdefault(os.path.relpath(path, root), path)
    return files


def source_digests(command: list[str]) -> dict[str, int]:
    """Returns checksums of the `source_files`."""
    digests = {}
    for name, path in sorted(source_files(command).items()):
        text = "".join(linecache.getlines(path))
        digests[name] = zlib.crc32(text.encode(errors="replace"))
    return digests


def describe_edits(own: dict[str, int], saved: dict[str, int]) -> str:
    """Returns a sentence that names the edited files, or "" if there are none."""
    edited = ", ".join(name for name, each in own.items() if saved.get(name, each) != each)
    if not edited:
        return ""
    return f"{edited} changed after the earlier workers had started"
