"""The folder for what can be made again."""

from __future__ import annotations

import os
import pathlib


def cache_folder(name: str) -> pathlib.Path:
    if folder := os.environ.get("TESON_CACHE_DIR"):
        return pathlib.Path(folder, name)
    home = os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")
    return pathlib.Path(home, "teson", name)
