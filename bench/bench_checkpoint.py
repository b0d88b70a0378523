#!/usr/bin/env python3
"""Measures what a checkpoint every 30 s and its validation cost a run.

Two runs differ by more than that cost, so this looks within one: it compares the time of all steps
from the first checkpoint on with that of the steps which no write or validation overlapped.

--part measures something else instead, in a temporary folder (TMPDIR).
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import tempfile
from pathlib import Path
from typing import Any

import checkpoint_io

TESON = os.environ.get("TESON", "build/release/bin/teson")
TINY = Path(__file__).resolve().parent.parent / "configs/tiny.toml"
SETTINGS = {
    "model.hidden": 256,
    "model.feed_forward": 768,
    "model.layers": 6,
    "train.steps": 1_000_000,
    "train.evaluate_batches": 8,
    "checkpoint.every": 0,
    "checkpoint.interval": "30s",
}


def records(path: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in path.read_text().splitlines()]


def measure(run: Path) -> dict[str, tuple[float, str]]:
    steps = {line["step"]: line["seconds"] for line in records(run / "metrics.jsonl")}
    events = records(run / "events.jsonl")
    written = {e["step"]: e["monotonic_ns"] for e in events if e["kind"] == "checkpoint"}
    evaluated = {e["step"]: e["monotonic_ns"] for e in events if e["kind"] == "evaluation"}
    timed = sorted(written)[:-1]  # the last one ends the run
    if len(timed) < 2:
        raise SystemExit("the run was too short for two timed checkpoints; give more --seconds")
    whole = range(timed[0], timed[-1])
    disturbed = set()
    for step in timed:
        # Two seconds are allowed for the write itself.
        left = 2 + (evaluated.get(step, written[step]) - written[step]) / 1e9
        while left > 0 and step in steps:
            disturbed.add(step)
            left, step = left - steps[step], step + 1
    usual = statistics.mean(steps[step] for step in whole if step not in disturbed)
    seconds = sum(steps[step] for step in whole)
    return {
        "checkpoints": (len(timed) - 1, "count"),
        "interval": (seconds / (len(timed) - 1), "s"),
        "cost": (100 * (1 - usual * len(whole) / seconds), "%"),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--json", action="store_true", help="the output is always JSON")
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--seconds", type=int, help="default: 400, or 130 with --quick")
    parser.add_argument("--part", choices=["save_and_resume", "uploads", "long_run"])
    arguments = parser.parse_args()
    if part := arguments.part:
        with tempfile.TemporaryDirectory() as folder:
            for name, (value, unit) in getattr(checkpoint_io, part)(Path(folder)).items():
                print(json.dumps({"name": f"{part}.{name}", "value": value, "unit": unit}))
        return
    seconds = arguments.seconds or (130 if arguments.quick else 400)
    sets = [word for key, value in SETTINGS.items() for word in ("--set", f"{key}={value}")]
    with tempfile.TemporaryDirectory() as run:
        command = [TESON, "train", str(TINY), "--run-dir", run, "--time", f"{seconds}s", *sets]
        subprocess.run(command, check=True, capture_output=True)
        for name, (value, unit) in measure(Path(run)).items():
            print(json.dumps({"name": f"timed_checkpoints.{name}", "value": value, "unit": unit}))


if __name__ == "__main__":
    main()
