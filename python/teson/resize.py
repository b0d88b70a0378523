"""`teson scale` and `teson drain` for a job that is running: docs/guides/operations.md."""

from __future__ import annotations

import json
import os
from typing import Any

from teson.program import output_of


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
    waiting = [] if wait else ["--no-wait"]
    size: dict[str, Any] = json.loads(output_of(*options, "--json", *waiting, "--", *operands))
    return size
