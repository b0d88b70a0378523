"""Intercepts Python's functions that open, remove and rename files.

Repeated code (repeats.py), a guarded block (one_writer/) and a repeated item (open_logs.py) each
decide what becomes of such a call. Interceptions may nest, and the innermost sees a call first.
Code that only needs to observe changes uses common/file_events.py.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

from teson.launch.compat import PYTHON, Original

_CHANGES = "shutil:rmtree os:remove os:unlink os:rmdir os:link os:symlink os:rename os:replace"


@contextmanager
def intercepting(
    on_open: Original, on_change: Original | None = None, **in_os: Original
) -> Iterator[None]:
    """Passes calls to the wrappers during a block. A wrapper's first argument is the original.

    `on_open` wraps `open`, and `on_change` the functions that remove, link or rename. `in_os` has
    wrappers for further functions of `os`, by name."""
    wrappers = {"builtins:open": on_open, "io:open": on_open, "tarfile:bltn_open": on_open}
    if on_change:
        wrappers |= dict.fromkeys(_CHANGES.split(), on_change)
    wrappers |= {f"os:{name}": wrapper for name, wrapper in in_os.items()}
    with patching(wrappers):
        yield


@contextmanager
def patching(wrappers: Mapping[str, Original]) -> Iterator[None]:
    """Wraps functions by "module:name", and updates the standard library's references to them."""
    with ExitStack() as stack:
        for path, wrapper in wrappers.items():
            original = PYTHON.original(path)
            stack.enter_context(PYTHON.wrapping(path, wrapper))
            patched = PYTHON.original(path)
            if original in os.supports_follow_symlinks:  # `shutil.copystat` looks there.
                os.supports_follow_symlinks.add(patched)
                stack.callback(os.supports_follow_symlinks.discard, patched)
        yield


def paths_in(arguments: Sequence[Any], keywords: dict[str, object]) -> list[Any]:
    """Returns the arguments of a function of `os` that may be paths."""
    if folder := keywords.get("dir_fd"):
        return [os.path.join(f"/proc/self/fd/{folder}", os.fsdecode(arguments[0]))]
    return [*arguments, *keywords.values()]
