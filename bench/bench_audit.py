#!/usr/bin/env python3
"""Measures what the default audits cost a run of two replicas, in waves and in time.

Two runs differ by more than that cost, so this compares the audits of one run with its steps. The
audits before the first step and after the last are a fixed cost, and are counted apart.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import tempfile
from collections import Counter
from pathlib import Path
from typing import Any

TESON = os.environ.get("TESON", "build/release/bin/teson")
TINY = Path(__file__).resolve().parent.parent / "configs/tiny.toml"


def records(path: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in path.read_text().splitlines()]


def measure(run: Path) -> dict[str, tuple[float, str]]:
    audits = [event for event in records(run / "events.jsonl") if event["kind"] == "audit"]
    periodic = audits[1:-1]
    if not periodic:
        raise SystemExit("the run was too short for a periodic audit; give more --steps")
    covered = periodic[-1]["step"]
    seconds = sum(line["seconds"] for line in records(run / "metrics.jsonl")[:covered])
    waves = sum(
        max(Counter(lane["replica"] for lane in line["lanes"]).values())
        for line in records(run / "ledger.jsonl")[:covered]
    )
    return {
        "periodic": (len(periodic), "count"),
        "waves": (100 * len(periodic) / waves, "%"),
        "time": (sum(audit["audit_ms"] for audit in periodic) / 10 / seconds, "%"),
        "first_and_last": (audits[0]["audit_ms"] + audits[-1]["audit_ms"], "ms"),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--json", action="store_true", help="the output is always JSON")
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--steps", type=int, help="default: 2001, or 201 with --quick")
    arguments = parser.parse_args()
    steps = arguments.steps or (201 if arguments.quick else 2001)
    sets = ["--set", "train.evaluate_batches=0", "--set", "checkpoint.every=0"]
    with tempfile.TemporaryDirectory() as run:
        command = [TESON, "train", str(TINY), "--run-dir", run, "--steps", str(steps), *sets]
        subprocess.run(command, check=True, capture_output=True)
        for name, (value, unit) in measure(Path(run)).items():
            print(json.dumps({"name": f"audits.{name}", "value": value, "unit": unit}))


if __name__ == "__main__":
    main()
