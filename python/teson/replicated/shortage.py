"""Decides when a replicated actor has waited long enough for a host."""

from __future__ import annotations

import enum
from typing import Any

# Once a host is there, the job's controller needs a moment to start a replica on it.
GRACE_SECONDS = 10.0
# Until its hosts have been checked, a healthy job has no replica either (gpu_health.cpp).
ADMISSION_SECONDS = 120.0


class Verdict(enum.Enum):
    WAIT = enum.auto()
    WARN = enum.auto()  # The job has all its hosts, but does not start.
    UNDRAIN = enum.auto()  # The last replicas have nowhere to go.
    FAIL = enum.auto()


class Shortage:
    """Watches the sizes (docs/formats/admin.md) that one session of the job reports.

    While enough replicas serve the calls, a lost one waits for a host without a limit."""

    def __init__(self, replicas_min: int, spare_seconds: float) -> None:
        self._replicas_min = replicas_min
        self._spare_seconds = spare_seconds
        self._since: float | None = None  # when the job came to have too few replicas

    def judge(self, size: dict[str, Any], hosts: int, lost: int, now: float) -> Verdict:
        """The job has got so many `hosts`, of which no spare has replaced the `lost` ones."""
        if size["training"] + size["starting"] - size["leaving"] >= self._replicas_min:
            self._since = None
            return Verdict.WAIT
        if self._since is None:
            self._since = now
        overdue = now - self._since - self._spare_seconds - GRACE_SECONDS
        is_short = hosts - lost < size.get("hosts_wanted", 0)
        if overdue < (0 if is_short and (lost or size["drained"]) else ADMISSION_SECONDS):
            return Verdict.WAIT
        if not is_short:
            return Verdict.WAIT if size["leaving"] else Verdict.WARN
        if size["leaving"]:
            self._since = None
            return Verdict.UNDRAIN
        return Verdict.FAIL
