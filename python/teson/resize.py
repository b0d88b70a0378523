"""`teson scale` and `teson drain` for a job that is running: docs/scaling.md of Tesón's sources."""

from __future__ import annotations

import json
import os
import pathlib
import subprocess
from typing import Any

from teson.program import program_environment

_PROGRAM = pathlib.Path(__file__).with_name("bin") / "teson"
_USAGE_ERROR = 2


def scale(run: str | os.PathLike[str], replicas: int, *, wait: bool = True) -> dict[str, Any]:
    """Changes the number of replicas of the job that is running in the folder `run`.

    It may be called from `on_step` or from another process. With `wait`, it returns once no replica
    is starting or leaving. The result counts the replicas: {"replicas": 4, "training": 4, …}.

    Raises:
        ValueError: No job is running there, or it cannot take this size.
        RuntimeError: The job has ended meanwhile, or a new replica could not start.
    """
    return _resize(["scale", f"--replicas={replicas}"], [os.fspath(run)], wait)


def drain(
    run: str | os.PathLike[str], host: str, *, undo: bool = False, wait: bool = True
) -> dict[str, Any]:
    """Moves a running job's replicas off `host`, or with `undo` lets it use that host again.

    It returns and raises as `scale` does.
    """
    return _resize(["drain", *(["--undo"] if undo else [])], [os.fspath(run), host], wait)


def _resize(options: list[str], operands: list[str], wait: bool) -> dict[str, Any]:
    command = [str(_PROGRAM), *options, "--json", *([] if wait else ["--no-wait"]), "--", *operands]
    environment = program_environment()
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        error = ValueError if done.returncode == _USAGE_ERROR else RuntimeError
        raise error(done.stderr.strip())
    size: dict[str, Any] = json.loads(done.stdout)
    return size
