"""Turns a table with the time and the host of each failure into a history."""

from __future__ import annotations

import itertools
import re
from collections.abc import Iterator
from typing import TypedDict

from teson.common.problems import InputError
from teson.reliability.table import Row, Table
from teson.reliability.times import read_times, refusal

SLURM_EXPORT = "export the records with `sacctmgr -P show event`"
FAILED_STATE = re.compile("down|drain|drng|fail|inval", re.IGNORECASE)
# SLURM abbreviates flags: $ is maintenance, ~ % ! and # are power saving, and @ and ^ are reboots.
PLANNED_STATE = re.compile("maint|power|reboot|[$~%!#@^]", re.IGNORECASE)
HOST_RANGES = re.compile(r"([^\[]+)\[(\d{1,9}(?:-\d{1,9})?(?:, *\d{1,9}(?:-\d{1,9})?)*)\](.*)")
HOST_NAME_MAX = 255


class History(TypedDict):
    """FailureHistory of teson/reliability/failure_model.h, and notes on what was assumed."""

    hours: float
    failures: list[tuple[float, int]]  # the hour and the host, numbered as they appear
    has_time_of_day: bool
    notes: list[str]


def read_failures(data: bytes, hosts: int, time_format: str = "") -> History:
    """The first failure begins the history and the last one ends it, so the first is not counted.

    Raises InputError, with the line and the cause, for an unreadable or ambiguous table.
    """
    table = Table(data)
    notes: list[str] = []
    if table.host == table.column("nodelist") and {"jobid", "jobidraw"} & {*table.header.names()}:
        raise InputError(
            "expected node failures, found jobs, whose node list does not say which node failed: "
            + SLURM_EXPORT
        )
    is_from_slurm = (table.time, table.host) == (
        table.column("timestart"),
        table.column("nodename"),
    )
    rows = slurm_failures(table, notes) if is_from_slurm else table.rows
    if table.time == table.column("seconds"):
        time_format = time_format or "seconds"
    times = read_times([table.time_of(row) for row in rows], time_format, notes)
    has_time_of_day = any(time.has_time_of_day for time in times)
    if times and not has_time_of_day:
        notes.append("the dates have no time of day, so failures count as independent")

    start = min((time.seconds for time in times), default=0)
    numbers: dict[str, int] = {}
    failures = [
        ((time.seconds - start) / 3600, numbers.setdefault(name, len(numbers)))
        for row, time in zip(rows, times)
        for name in hosts_of(row, table.host, hosts)
    ]
    if len(numbers) > hosts:
        raise InputError(f"{len(numbers)} hosts failed, but the cluster has {hosts} (--hosts)")
    hours = [hour for hour, _ in failures]
    if failures:
        del failures[hours.index(0)]
    return History(
        hours=max(hours, default=0), failures=failures, has_time_of_day=has_time_of_day, notes=notes
    )


def slurm_failures(table: Table, notes: list[str]) -> list[Row]:
    """sacctmgr also lists cluster events and planned downtime, and starts a new event whenever the
    state or the reason of an unavailable node changes."""
    state = table.column("state")
    end = table.column("timeend")
    events = []
    for row in table.rows:
        if row[table.host].endswith("+"):
            message = f"the node name {{}} is truncated: {SLURM_EXPORT}"
            raise refusal(row.line, message, row[table.host])
        has_failed = FAILED_STATE.search(row[state]) and not PLANNED_STATE.search(row[state])
        if not row[table.time] or (row[table.host] and (has_failed or state is None)):
            events.append(row)
    taken = {(row[table.host], row[end]) for row in events if row[end] not in ("", row[table.time])}
    failures = []
    for row in events:
        if (row[table.host], row[table.time]) not in taken:
            taken.add((row[table.host], row[table.time]))
            failures.append(row)
    if len(failures) < len(table.rows):
        notes.append(
            f"SLURM events left out: {len(table.rows) - len(events)} without a node failure, "
            f"{len(events) - len(failures)} continuing an outage"
        )
    return failures


def hosts_of(row: Row, column: int, count_max: int) -> list[str]:
    """Expands a SLURM hostlist, such as "gpu[01-03,07],login1"."""
    items = re.findall(r"(?:[^,\[]|\[[^\]]*\]?)+", row[column])
    every = (name for item in items for name in expand(item.strip()))
    names = list(itertools.islice(every, count_max + 1))
    if not 0 < len(names) <= count_max or any("[" in name[1:] for name in names):
        raise refusal(
            row.line,
            f'expected a host, or a list such as "node[01-04]" of at most {count_max} (--hosts), '
            "found {}",
            row[column],
        )
    return names


def expand(item: str) -> Iterator[str]:
    match = HOST_RANGES.fullmatch(item) if len(item) <= HOST_NAME_MAX else None
    if not match:
        yield item
        return
    prefix, ranges, suffix = match.groups()
    for first, last in re.findall(r"(\d+)-?(\d*)", ranges):
        if int(last or first) < int(first):
            yield item
        for number in range(int(first), int(last or first) + 1):
            yield from expand(f"{prefix}{number:0{len(first)}}{suffix}")
