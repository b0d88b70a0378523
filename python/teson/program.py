"""Where the `teson` program and its library are, and how Python calls the program.

teson/console/python_caller.h is the other side.
"""

from __future__ import annotations

import ctypes
import functools
import json
import os
import pathlib
import re
import resource
import signal
import subprocess
from collections.abc import Mapping
from typing import Any

PROGRAM = pathlib.Path(__file__).with_name("bin") / "teson"
LIBRARY = pathlib.Path(__file__).with_name("rank.so")
_USAGE_ERROR, _INTERRUPTED = 2, 130  # hosts::ExitStatus
_PR_SET_PDEATHSIG = 1
_RLIMIT_LOCKS = 10
_prctl = ctypes.CDLL(None).prctl


@functools.cache
def hash_function(name: str) -> Any:
    """Returns a function of the library that takes an address and a size, and gives 64 bits."""
    function = ctypes.CDLL(str(LIBRARY))[name]
    function.argtypes = [ctypes.c_void_p, ctypes.c_size_t]
    function.restype = ctypes.c_uint64
    return function


def program_environment(
    environment: Mapping[str, str] = os.environ, error_file: str = os.devnull
) -> dict[str, str]:
    """The program then names keywords instead of flags, and copies its error to `error_file`."""
    return {**environment, "TESON_PYTHON_ERROR_FILE": error_file}


def output_of(*arguments: str) -> str:
    """Runs a command of the program. A refusal is a ValueError, and a failure a RuntimeError."""
    command, environment = [str(PROGRAM), *arguments], program_environment()
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise (ValueError if done.returncode == _USAGE_ERROR else RuntimeError)(done.stderr.strip())
    return done.stdout


def stop_with_parent() -> None:
    """As a `preexec_fn`, makes a run checkpoint and stop when the thread that started it ends."""
    _prctl(_PR_SET_PDEATHSIG, ctypes.c_ulong(signal.SIGTERM))
    # With the mark of teson/actor/descendants.h, the run would be killed before it has saved.
    soft, hard = resource.getrlimit(_RLIMIT_LOCKS)
    if soft != hard:  # gVisor refuses any change of this limit, and so has no marks.
        resource.setrlimit(_RLIMIT_LOCKS, (hard, hard))


def config_value(config: str, table: str, key: str) -> Any:
    """`config` is TOML as `teson config` prints it. Returns None for a key that it lacks."""
    text = config.partition(f"[{table}]\n")[2].partition("\n[")[0]
    found = re.search(rf"^{key} = (.*)$", text, re.MULTILINE)
    return json.loads(found[1]) if found else None


def run_folder(config: str) -> pathlib.Path:
    name, folder = (config_value(config, "run", key) for key in ("name", "dir"))
    return pathlib.Path(folder or os.path.join("runs", name))


def cause_of_end(status: int, error: str, reason: str | None) -> str:
    """`error` is the text of the error file, and `reason` that of this session's summary."""
    if status < 0:
        return f"`teson train` has died of signal {-status} ({signal.strsignal(-status)})"
    if status == _INTERRUPTED:
        return reason or "the run was stopped by a signal; the same call resumes it"
    return error or reason or f"`teson train` has ended with status {status}"
