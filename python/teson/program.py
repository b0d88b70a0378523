"""Where the `teson` program and its library are, and how Python calls the program.

teson/console/python_caller.h is the other side.
"""

from __future__ import annotations

import os
import pathlib
import signal
from collections.abc import Mapping

PROGRAM = pathlib.Path(__file__).with_name("bin") / "teson"
LIBRARY = pathlib.Path(__file__).with_name("rank.so")
_INTERRUPTED = 130  # cluster::ExitStatus


def program_environment(
    environment: Mapping[str, str] = os.environ, error_file: str = os.devnull
) -> dict[str, str]:
    """The program then names keywords instead of flags, and copies its error to `error_file`."""
    return {**environment, "TESON_PYTHON_ERROR_FILE": error_file}


def cause_of_end(status: int, error: str, reason: str | None) -> str:
    """`error` is the text of the error file, and `reason` that of this session's summary."""
    if status < 0:
        return f"`teson train` has died of signal {-status} ({signal.strsignal(-status)})"
    if status == _INTERRUPTED:
        return reason or "the run was stopped by a signal; the same call resumes it"
    return error or reason or f"`teson train` has ended with status {status}"
