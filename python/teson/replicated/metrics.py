"""Logs an actor's own numbers, such as rewards (docs/formats/run_folder.md).

A call's numbers travel in its receipt. The front writes them once that receipt is in the journal,
and a replay adds no receipt, so each number appears once. A job may finish a call and save after
its program has died, so a checkpoint has the last call's numbers too.
"""

from __future__ import annotations

import contextlib
import json
import math
import os
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, SupportsFloat

from teson.actor import native, process

from .receipts import Logged, metrics_in

_EVENT_FILE = "events.out.tfevents.logged"
_log: Callable[[int | None, dict[str, float]], None] | None = None  # within a call


def log_metrics(step: int | None = None, **metrics: SupportsFloat) -> None:
    """Records numbers for the run's report, for TensorBoard, and in `RUN/logged/metrics.jsonl`.

        log_metrics(reward=rewards.mean(), kl=kl)

    Call it in an endpoint of a replicated actor. Each call is recorded once, whatever is replayed.
    In a program that has started no actor, as when you debug the class, nothing is recorded.

    Args:
        step: The position on the horizontal axis. By default that is the number of times that the
            actor has called `job.accumulate`.
        **metrics: Numbers, or tensors of one element, by name.
    Raises:
        TypeError: A value is not a number.
        RuntimeError: The caller is a microbatch, another actor or the main program.
    """
    if step is not None and (type(step) is not int or not 0 <= step < 1 << 53):
        raise TypeError(f"log_metrics: expected a step of at least 0, found {step!r}")
    numbers = {}
    for name, value in metrics.items():
        detach = getattr(value, "detach", None)
        try:
            numbers[name] = float((detach() if detach else value).__float__())
        except (AttributeError, TypeError, ValueError, RuntimeError):
            found = type(value).__name__
            raise TypeError(f"log_metrics: expected one number as {name}, found {found}") from None
    if _log:
        _log(step, numbers)
    elif process.is_running():
        raise RuntimeError(
            "log_metrics records only in an endpoint of a replicated actor; pass the numbers to "
            "such an endpoint"
        )


@contextlib.contextmanager
def collecting(
    steps_taken: Callable[[], int | None], is_in_item: Callable[[], bool]
) -> Iterator[list[Logged]]:
    """Surrounds a call on a worker, and yields the list of what the call logs."""
    global _log
    logged: list[Logged] = []

    def log(step: int | None, numbers: dict[str, float]) -> None:
        if is_in_item():
            raise RuntimeError(
                "log_metrics cannot be called within job.accumulate, job.map or job.once, where "
                "only one worker runs; return the numbers, and log them in the endpoint"
            )
        logged.append((steps_taken() or 0 if step is None else step, numbers))

    _log = log
    try:
        yield logged
    finally:
        _log = None


class MetricsLog:
    """The front's files in `folder`. TensorBoard's is made anew from the other at each start."""

    def __init__(self, folder: Path) -> None:
        self._path = folder / "metrics.jsonl"
        self._last_call = 0  # the latest journaled call that has lines

    def open(self, end: int) -> None:
        """Drops the lines of the calls from `end` on. After a crash or a rewind there are some."""
        lines = []
        with contextlib.suppress(FileNotFoundError):
            for text in self._path.read_bytes().splitlines():
                with contextlib.suppress(ValueError, LookupError, TypeError):  # A crash tore it.
                    line = json.loads(text)
                    if line["call"] < end and line.keys() >= {"time", "step", "metrics"}:
                        lines.append(line)
            self._last_call = max((x["call"] for x in lines if "read" not in x), default=0)
            new = self._path.with_suffix(".new")
            new.unlink(missing_ok=True)
            self._path.with_name(_EVENT_FILE).unlink(missing_ok=True)
            self._append(new, lines)
            new.replace(self._path)

    def add(self, number: int, receipt: bytes, is_read: bool) -> None:
        """Writes what call `number` has logged, or else a read after that call. Raises OSError."""
        if not (logged := metrics_in(receipt)) or (number <= self._last_call and not is_read):
            return
        origin = {"call": number, "read": True} if is_read else {"call": number}
        lines = [
            {"step": step, **origin, "time": round(time.time(), 3), "metrics": _as_json(numbers)}
            for step, numbers in logged
        ]
        self._append(self._path, lines)
        self._last_call = self._last_call if is_read else number

    def _append(self, path: Path, lines: list[dict[str, Any]]) -> None:
        path.parent.mkdir(exist_ok=True)
        with path.open("a") as file:
            file.write("".join(json.dumps(line) + "\n" for line in lines))
            file.flush()
            os.fdatasync(file.fileno())
        with path.with_name(_EVENT_FILE).open("ab") as events:
            records = native.control("encode_events", lines=lines, begins_file=not events.tell())
            events.write(bytes.fromhex(records))


def _as_json(numbers: dict[str, float]) -> dict[str, float | None]:
    return {name: value if math.isfinite(value) else None for name, value in numbers.items()}
