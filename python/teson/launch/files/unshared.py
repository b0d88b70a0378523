"""Knows the paths that repeated code changes for real, since they are not the script's output.

They are Tesón's own entries of the run's folder, this process's temporary files, and the caches
that libraries share safely between processes. Other programs, such as a compiler, read these files.
"""

from __future__ import annotations

import functools
import os
import re
import socket
import stat
import tempfile
from contextlib import suppress
from itertools import filterfalse

from teson.common.file_events import holds_data

from .one_writer.overlay import lineage

_CACHE_VARIABLES = (
    *("TORCH_HOME", "TORCH_EXTENSIONS_DIR", "TORCHINDUCTOR_CACHE_DIR", "TRITON_CACHE_DIR"),
    *("HF_HOME", "HF_HUB_CACHE", "HF_DATASETS_CACHE", "HF_MODULES_CACHE", "VLLM_CACHE_ROOT"),
)
_CACHES = ("torch", "torch_extensions", "huggingface", "vllm", "flashinfer", "matplotlib")
_real_path = functools.cache(os.path.realpath)
# What a worker itself writes in the run's folder. Anything else there is the script's.
_OWN_ENTRIES = re.compile(
    r"(notes|session_notes|witness|interrupted|unfinished|set_aside|ended-\w+|trainer|trackers"
    r"|undo|findings|diverted|norm-\d+|settings\.json)(/|$)"
)


def is_own_entry(path: str, run_dir: str) -> bool:
    """Both paths are absolute, and have no symbolic links."""
    return path.startswith(f"{run_dir}/") and bool(_OWN_ENTRIES.match(path, len(run_dir) + 1))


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
        if is_own_entry(path, self._run_dir):
            return True
        with suppress(OSError):
            mode = os.lstat(path).st_mode
            if stat.S_ISFIFO(mode) or stat.S_ISSOCK(mode):
                return True
        folders = self._folders()
        return any(each in folders or each in self._temporary for each in lineage(path))

    def host_of(self, path: str) -> str:
        """Names this host, unless the file is on the run folder's file system, and so as shared."""
        with suppress(OSError):
            if os.stat(os.path.dirname(path)).st_dev == os.stat(self._run_dir).st_dev:
                return ""
        return socket.gethostname()

    def has_general_temporary_folder(self) -> bool:
        """Whether TMPDIR holds neither the working folder nor the run, and so no outputs."""
        projects = {*lineage(os.getcwd()), *lineage(self._run_dir)}
        return _real_path(tempfile.gettempdir()) not in projects

    def writable(self) -> set[str]:
        """Returns the paths below which a confined program may change anything."""
        general = [_real_path(tempfile.gettempdir())] * self.has_general_temporary_folder()
        # /dev/shm lies below /dev, but may hold outputs.
        devices = (each.path for each in os.scandir("/dev") if each.name != "shm")
        return {
            "/proc",
            *filterfalse(os.path.islink, devices),
            *general,
            *self._temporary,
            *self._folders(),
        }

    def _folders(self) -> set[str]:
        """The variables are read at each call, since libraries set some at their first use."""
        home = os.path.expanduser("~")
        cache = os.environ.get("XDG_CACHE_HOME") or os.path.join(home, ".cache")
        folders = [os.path.join(cache, name) for name in _CACHES]
        folders.append(os.path.join(os.environ.get("TRITON_HOME") or home, ".triton"))
        folders += filter(None, map(os.environ.get, _CACHE_VARIABLES))
        # A variable may name a folder that holds the script's output too, as HF_HOME=/data does.
        # `gettempdir` would wait for ever if its own probe has caused this call.
        temporary = tempfile.tempdir or os.environ.get("TMPDIR") or "/tmp"
        general = {*lineage(os.getcwd()), *lineage(self._run_dir), _real_path(temporary)}
        return set(map(_real_path, folders)) - general
