"""Knows the paths that a follower changes for real, since they are not the script's output.

They are this process's temporary files, and the caches that libraries share safely between
processes. Other programs, such as a compiler, read these files.
"""

from __future__ import annotations

import functools
import os
import stat
import tempfile
from contextlib import suppress

from teson.common.file_events import holds_data

from .overlay import lineage

_CACHE_VARIABLES = (
    *("TORCH_HOME", "TORCH_EXTENSIONS_DIR", "TORCHINDUCTOR_CACHE_DIR", "TRITON_CACHE_DIR"),
    *("HF_HOME", "HF_HUB_CACHE", "HF_DATASETS_CACHE", "HF_MODULES_CACHE", "VLLM_CACHE_ROOT"),
)
_CACHES = ("torch", "torch_extensions", "huggingface", "vllm", "flashinfer", "matplotlib")
_real_path = functools.cache(os.path.realpath)


class UnsharedPaths:
    def __init__(self, run_dir: str) -> None:
        self._run_dir = os.path.realpath(run_dir)
        self._temporary: set[str] = set()
        self._temporary_max = 1024  # At this count, the paths that have gone are forgotten.

    def add_temporary(self, path: str) -> None:
        self._temporary.add(os.path.realpath(path))
        if len(self._temporary) >= self._temporary_max:
            self._temporary = set(filter(os.path.lexists, self._temporary))
            self._temporary_max += len(self._temporary)

    def __contains__(self, path: str) -> bool:
        """`path` is absolute, and has no symbolic links among its folders."""
        if not holds_data(path) and os.path.isdir(os.path.dirname(path)):
            return True
        with suppress(OSError):
            mode = os.lstat(path).st_mode
            if stat.S_ISFIFO(mode) or stat.S_ISSOCK(mode):
                return True
        folders = self._folders()
        return any(each in folders or each in self._temporary for each in lineage(path))

    def _folders(self) -> set[str]:
        """The variables are read at each call, since libraries set some at their first use."""
        home = os.path.expanduser("~")
        cache = os.environ.get("XDG_CACHE_HOME") or os.path.join(home, ".cache")
        folders = [os.path.join(cache, name) for name in _CACHES]
        folders.append(os.path.join(os.environ.get("TRITON_HOME") or home, ".triton"))
        folders += filter(None, map(os.environ.get, _CACHE_VARIABLES))
        # A variable may name a folder that holds the script's output too, as HF_HOME=/data does.
        general = {
            *lineage(os.getcwd()),
            *lineage(self._run_dir),
            _real_path(tempfile.gettempdir()),
        }
        return set(map(_real_path, folders)) - general | {self._run_dir}
