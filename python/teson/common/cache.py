"""Makes Tesón's own folders, among them the one for what can be made again."""

from __future__ import annotations

import contextlib
import os
import pathlib


def make_private_folder(folder: pathlib.Path) -> None:
    """Makes a folder if it is missing. Only its owner may read it, unless TESON_SHARE is 1."""
    mode = 0o777 if os.environ.get("TESON_SHARE") == "1" else 0o700
    folder.mkdir(mode, parents=True, exist_ok=True)


def cache_folder(name: str) -> pathlib.Path:
    """Makes the cache if it is missing."""
    home = os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")
    cache = pathlib.Path(os.environ.get("TESON_CACHE_DIR") or os.path.join(home, "teson"))
    with contextlib.suppress(OSError):  # Whoever writes to the cache reports that.
        make_private_folder(cache)
    return cache / name
