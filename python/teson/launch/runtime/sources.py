"""Tells which of a script's files have been edited since its state was saved."""

from __future__ import annotations

import linecache
import os
import sys
import zlib


def source_files(command: list[str]) -> dict[str, str]:
    """Returns the paths of the script and of the modules that it has imported from its folder."""
    root = os.getcwd() if command[0] == "-m" else os.path.dirname(os.path.realpath(command[0]))
    files = {} if command[0] == "-m" else {os.path.basename(command[0]): command[0]}
    for name, module in list(sys.modules.items()):
        # A lazy module would import something for getattr().
        is_module = issubclass(type(module), type(sys))
        path = object.__getattribute__(module, "__dict__").get("__file__") if is_module else None
        prefix = os.path.join(root, "" if name == "__main__" else name.partition(".")[0])
        if isinstance(path, str) and path.startswith(prefix) and path.endswith(".py"):
            files.setdefault(os.path.relpath(path, root), path)
    return files


def source_digests(command: list[str]) -> dict[str, int]:
    """Returns checksums of the `source_files`."""
    files = source_files(command)
    texts = {name: "".join(linecache.getlines(path)) for name, path in sorted(files.items())}
    return {name: zlib.crc32(text.encode(errors="replace")) for name, text in texts.items()}


def describe_edits(own: dict[str, int], saved: dict[str, int]) -> str:
    """Returns a sentence that names the edited files, or "" if there are none."""
    edited = ", ".join(name for name, each in own.items() if saved.get(name, each) != each)
    return edited and f"{edited} changed after the earlier workers had started"
