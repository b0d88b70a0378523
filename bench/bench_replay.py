#!/usr/bin/env python3
"""Times `teson replay` beside `teson train` for the same steps, checkpoint and layout.

Both times are those of whole commands. Training resumes and writes one checkpoint at its end, and
the replay explains its last step.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import statistics
import subprocess
import tempfile
import time
from pathlib import Path

TESON = os.environ.get("TESON", "build/release/bin/teson")
TINY = Path(__file__).resolve().parent.parent / "configs/tiny.toml"
JOB = ["model.preset=small-3m", "checkpoint.every=0", "train.evaluate_batches=0"]
LAYOUTS = {
    "one_worker": ["cluster.replicas=1"],
    "two_replicas": ["cluster.replicas=2"],
    "two_shards": ["cluster.replicas=1", "cluster.shards=2", "cluster.share=weights"],
}
FIRST_STEPS = 2


def seconds(*words: object, sets: list[str]) -> float:
    command = [TESON, *map(str, words), *(f"--set={value}" for value in sets)]
    began = time.monotonic()
    subprocess.run(command, check=True, capture_output=True)
    return time.monotonic() - began


def ratio(folder: Path, layout: list[str], steps: int) -> float:
    run, last = folder / "run", FIRST_STEPS + steps
    train, sets = ["train", TINY, "--run-dir", run, "--steps"], [*JOB, *layout]
    seconds(*train, FIRST_STEPS, sets=sets)
    training = seconds(*train, last, sets=sets)
    replay = seconds("replay", run, "--step", last, sets=layout)
    shutil.rmtree(run)
    return replay / training


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--json", action="store_true", help="the output is always JSON")
    parser.add_argument("--quick", action="store_true", help="one round instead of nine")
    parser.add_argument("--steps", type=int, default=50, help="after the checkpoint")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        for name, layout in LAYOUTS.items():
            rounds = range(1 if arguments.quick else 9)
            ratios = sorted(ratio(Path(folder), layout, arguments.steps) for _ in rounds)
            line = {"name": f"replay.{name}", "value": statistics.median(ratios), "unit": "x"}
            print(json.dumps(line | {"range": [ratios[0], ratios[-1]]}), flush=True)


if __name__ == "__main__":
    main()
