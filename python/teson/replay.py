"""A worker's part in `teson replay`: teson/job/replay_order.h describes the files."""

from __future__ import annotations

import json
import math
import pathlib
from collections.abc import Mapping
from typing import Any

from teson.common.replacing import replacing


def replayed_step(settings: Mapping[str, Any]) -> int | None:
    """The step to explain; None in an ordinary run."""
    order = pathlib.Path(settings["run_dir"], "replay.order")
    return int(order.read_bytes().partition(b"\n")[0]) if order.exists() else None


def finite_or_none(number: float) -> float | None:
    return number if math.isfinite(number) else None


def leave_findings(settings: Mapping[str, Any], name: str, **findings: Mapping[str, Any]) -> None:
    """Several workers may leave the same under one name."""
    path = pathlib.Path(settings["run_dir"], "findings", f"{name}.json")
    with replacing(path, is_shared=True) as file:
        file.write(json.dumps(findings, ensure_ascii=False).encode(errors="replace"))
