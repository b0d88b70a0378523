#!/usr/bin/env python3
"""Trains with ZeRO-3 over a slow link, to show what bucketing, prefetch and their cost model give.

Two workers of the built-in Llama run in network namespaces, which need root. The settings take
turns. A figure is taken from the lower quartile of a setting's steps, since noise only adds time.
"""

from __future__ import annotations

import argparse
import json
import pathlib
import re
import shutil
import statistics
import sys
import tempfile
from collections.abc import Iterator
from typing import Any

sys.path.append(str(pathlib.Path(__file__).resolve().parent.parent / "tests/end_to_end"))
from harness import TESON, Case, Skip  # type: ignore[import-not-found]
from namespaces import Cluster  # type: ignore[import-not-found]

WARM_STEPS, TOKENS = 1, 2 * 2 * 256
# An embedding and a head of 8 MiB, and eight blocks of 2.8 MiB.
JOB = """
batch = {lanes = 2, sequences = 2, sequence_length = 256}
train = {device = "cpu", threads = 1}
cluster = {replicas = 1, shards = 2, share = "weights"}
checkpoint = {interval = "off"}
[model]
hidden = 256
layers = 8
heads = 4
kv_heads = 2
feed_forward = 704
context = 256
vocabulary = 8192
tied_head = false
"""
# Where no pattern matches, each module with parameters is a bucket.
PER_PARAMETER, PER_BLOCK = 'cluster.buckets=["none"]', 'cluster.buckets=["model.layers.*"]'
PARTS = {
    "neither": [PER_PARAMETER, "cluster.prefetch_mb=0"],
    "bucketing": [PER_BLOCK, "cluster.prefetch_mb=0"],
    "reordering": [PER_PARAMETER, "cluster.prefetch_mb=8"],
}
MANUAL = {
    "both": [PER_BLOCK, "cluster.prefetch_mb=8"],
    "bucket_1_prefetch_16": ["cluster.bucket_mb=1", "cluster.prefetch_mb=16"],
    "bucket_4_prefetch_32": ["cluster.bucket_mb=4", "cluster.prefetch_mb=32"],
    "bucket_12_prefetch_24": ["cluster.bucket_mb=12", "cluster.prefetch_mb=24"],
}
AUTOMATIC = "automatic"


class Bench:
    def __init__(self, case: Case, cluster: Cluster, asked: argparse.Namespace) -> None:
        self._case, self._cluster, self._asked = case, cluster, asked
        self._job = case.folder / "job.toml"
        self._job.write_text(JOB)
        self._hashes: set[str] = set()

    def _turn(self, name: str, sets: list[str]) -> list[float]:
        run = self._case.train(
            f"run-{len(self._case.runs)}",
            config=self._job,
            program=TESON.resolve(),
            sets=[*sets, f"train.steps={WARM_STEPS + self._asked.steps}"],
            arguments=["--hosts", ",".join(self._cluster.hosts)],
            prefix=self._cluster.on_near(),
            env={"TESON_SSH": str(self._cluster.ssh)},
        )
        summary = run.summary()
        self._hashes.add(summary["weights_sha256"])
        assert len(self._hashes) == 1, f"{name} has changed the weights"
        seconds = [step["seconds"] for step in run.lines("metrics.jsonl")[WARM_STEPS:]]
        report = f"{statistics.median(seconds):.3f} s, {max(summary['memory_peaks']) / 1e6:.0f} MB"
        chosen = re.findall(r"buckets: .*", run.text())
        print(f"{name}: {report}", *chosen, file=sys.stderr, flush=True)
        shutil.rmtree(run.folder / "checkpoints")
        return seconds

    def compare(self, rate: str, sides: dict[str, list[str]]) -> dict[str, float]:
        """Returns each side's tokens per second. Each round begins with another side."""
        self._cluster.limit(rate, ["login", *self._cluster.hosts])
        names = list(sides)
        seconds: dict[str, list[float]] = {name: [] for name in names}
        for first in range(self._asked.rounds):
            for name in names[first:] + names[:first]:
                seconds[name] += self._turn(f"{rate} {name}", sides[name])
        return {name: TOKENS / statistics.quantiles(each)[0] for name, each in seconds.items()}


def figures(bench: Bench, rates: list[str]) -> Iterator[dict[str, Any]]:
    for rate in rates:
        found = bench.compare(
            rate, {**(PARTS if rate == rates[0] else {}), **MANUAL, AUTOMATIC: []}
        )
        for name, value in found.items():
            yield {"name": f"buckets.{rate}.{name}", "value": value, "unit": "tokens/s"}
        ratio = found[AUTOMATIC] / max(found[name] for name in MANUAL)
        yield {"name": f"buckets.{rate}.automatic_to_best_manual", "value": ratio, "unit": ""}


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--quick", action="store_true", help="one round")
    parser.add_argument(
        "--rates",
        nargs="+",
        default=["1gbit", "4gbit"],
        help="as tc writes them; bucketing and reordering alone run only at the first",
    )
    parser.add_argument("--rounds", type=int, default=4)
    parser.add_argument("--steps", type=int, default=6, help="timed steps per turn, at least 2")
    asked = parser.parse_args()
    if asked.quick:
        asked.rounds = 1
    return asked


def main() -> None:
    asked = parse_arguments()
    with tempfile.TemporaryDirectory(prefix="teson-bench-") as folder:
        case = Case(pathlib.Path(folder))
        try:
            with Cluster(2, case.folder) as cluster:
                for line in figures(Bench(case, cluster, asked), asked.rates):
                    text = f"{line['name']}: {line['value']:.4g} {line['unit']}"
                    print(json.dumps(line) if asked.json else text, flush=True)
        except Skip as reason:
            print(f"without the link between two hosts: {reason}", file=sys.stderr)
        finally:
            case.end()


if __name__ == "__main__":
    main()
