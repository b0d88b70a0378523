#!/usr/bin/env python3
"""Compares a worker's peak resident memory with `teson plan`, for a random model per sharding mode.

The difference depends on the CPU and the kernel: the plan allows a fixed size for the libraries.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import tempfile
from pathlib import Path
from random import Random

TESON = os.environ.get("TESON", "build/release/bin/teson")
TINY = str(Path(__file__).resolve().parent.parent / "configs/tiny.toml")
# After three steps every buffer has been used, including the copy for a checkpoint.
SETTINGS = {
    "cluster.replicas": 1,
    "train.steps": 3,
    "train.evaluate_batches": 0,
    "optimizer.warmup_steps": 0,
    "checkpoint.keep": 1,
}
# Under a file size limit, workers do not share memory, as if they ran on separate nodes.
APART = ["prlimit", "--fsize=1000000000000"]
MODES = [("alone", 1)] + [
    (share, nodes) for share in ("weights", "gradients", "update") for nodes in (1, 2)
]


def draw_model(random: Random) -> dict[str, object]:
    """Draws 10 to 40 million parameters, and a batch for which a pass takes about half a second."""
    while True:
        size, kv_heads = random.choice((32, 64)), random.randint(1, 4)
        heads = kv_heads * random.randint(1, 3)
        hidden, layers = heads * size, random.randint(3, 16)
        feed_forward = 32 * random.randint(hidden // 16, hidden // 8)
        vocabulary = random.choice((512, 2048, 8192))
        sequences, length = random.randint(1, 8), random.choice((64, 128, 256))
        block = hidden * (2 * (heads + kv_heads) * size + 3 * feed_forward)
        parameters = vocabulary * hidden + layers * block
        if 10e6 < parameters < 40e6 and 1e9 < parameters * sequences * length < 4e9:
            break
    lanes, microbatches = random.choice(((2, 1), (4, 1), (2, 2)))
    return {
        "model.hidden": hidden,
        "model.layers": layers,
        "model.heads": heads,
        "model.kv_heads": kv_heads,
        "model.feed_forward": feed_forward,
        "model.vocabulary": vocabulary,
        # The corpus has 512 tokens, so most of an untied embedding's gradient is never touched.
        "model.tied_head": "true" if microbatches > 1 else random.choice(("true", "false")),
        "batch.sequences": sequences,
        "batch.sequence_length": length,
        "batch.lanes": lanes,
        "batch.microbatches": microbatches,
        "train.recompute": random.choice(("selective", "selective", "full")),
        "checkpoint.every": random.choice((0, 1)),
    }


def run(command: list[str]) -> str:
    done = subprocess.run(command, capture_output=True, text=True, timeout=600, check=False)
    if done.returncode != 0:
        raise SystemExit(f"{' '.join(command)} failed:\n{done.stderr}")
    return done.stdout


def measure(settings: dict[str, object], nodes: int) -> tuple[int, int]:
    """Returns the planned and the resident bytes."""
    options = [word for key, value in settings.items() for word in ("--set", f"{key}={value}")]
    plan = json.loads(run([TESON, "plan", TINY, *options, "--nodes", str(nodes), "--json"]))
    # A run on one host does not choose its buckets.
    for key in ("bucket_mb", "prefetch_mb"):
        options += ["--set", f"cluster.{key}={plan[key]}"] if plan[key] is not None else []
    with tempfile.TemporaryDirectory(prefix="teson-bench-") as folder:
        prefix = APART if nodes > 1 else []
        run([*prefix, TESON, "train", TINY, *options, "--run-dir", f"{folder}/run"])
        summary = json.loads(Path(folder, "run/summary.json").read_text())
    return plan["peak_bytes_per_rank"], max(summary["memory_peaks"])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--quick", action="store_true", help="measure only two modes")
    parser.add_argument("--seed", type=int, default=1)
    arguments = parser.parse_args()
    random = Random(arguments.seed)
    for share, nodes in MODES[:2] if arguments.quick else MODES:
        settings = {**SETTINGS, **draw_model(random)}
        if share != "alone":
            settings.update({"cluster.shards": 2, "cluster.share": share})
        planned, resident = measure(settings, nodes)
        for figure, value, unit in (
            ("resident_MB", resident / 1e6, "MB"),
            ("over_plan_percent", 100 * (resident / planned - 1), "%"),
        ):
            name = f"plan.{share}.{nodes}_nodes.{figure}"
            line = json.dumps({"name": name, "value": value, "unit": unit})
            print(line if arguments.json else f"{name}: {value:.1f} {unit}", flush=True)


if __name__ == "__main__":
    main()
