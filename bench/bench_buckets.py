#!/usr/bin/env python3
"""Trains with ZeRO-3 over a slow link, to show what bucketing, prefetch and their cost model give.

Two workers of the built-in Llama run in network namespaces, which need root. All settings stay
alive and take short turns, as in bench_smollm.py. The fastest manual settings then meet the
automatic one in new runs, since the winner of a noisy survey has also been lucky in it.
"""

# The harness has no type annotations.
# mypy: allow-untyped-calls

from __future__ import annotations

import argparse
import contextlib
import functools
import json
import math
import operator
import pathlib
import re
import signal
import statistics
import sys
import tempfile
from collections.abc import Iterator
from typing import Any

from bench_smollm import OwnRun, take_turns, tell
from harness import Case, Skip  # type: ignore[import-not-found]
from namespaces import Cluster

TOKENS = 2 * 2 * 256
# An embedding and a head of 8 MiB, and eight blocks of 2.8 MiB.
JOB = """
batch = {lanes = 2, sequences = 2, sequence_length = 256}
train = {device = "cpu", threads = 1, steps = 10000}
cluster = {replicas = 1, shards = 2, share = "weights", heartbeat_ms = 60000}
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
    "bucket_1_prefetch_8": ["cluster.bucket_mb=1", "cluster.prefetch_mb=8"],
    "bucket_1_prefetch_16": ["cluster.bucket_mb=1", "cluster.prefetch_mb=16"],
    "bucket_4_prefetch_4": ["cluster.bucket_mb=4", "cluster.prefetch_mb=4"],
    "bucket_4_prefetch_32": ["cluster.bucket_mb=4", "cluster.prefetch_mb=32"],
    "bucket_12_prefetch_24": ["cluster.bucket_mb=12", "cluster.prefetch_mb=24"],
}
AUTOMATIC = "automatic"
FINALISTS = 2


class Bench:
    def __init__(self, case: Case, cluster: Cluster, asked: argparse.Namespace) -> None:
        self._case, self._cluster, self._asked = case, cluster, asked
        self._job = case.folder / "job.toml"
        self._job.write_text(JOB)

    def _start(self, stack: contextlib.ExitStack, name: str, sets: list[str]) -> OwnRun:
        own = OwnRun(
            stack,
            self._case,
            self._job,
            sets,
            arguments=["--hosts", ",".join(self._cluster.hosts)],
            prefix=self._cluster.on_near(),
            env={"TESON_SSH": str(self._cluster.ssh)},
        )
        tell(" ".join([f"started {name}", *re.findall(r"buckets: .*", own.run.text())]))
        return own

    def _turn(self, own: OwnRun) -> float:
        """The first step is not timed: while it was frozen, the link went on sending."""
        own.turn(1 + self._asked.steps)
        steps = own.run.lines("metrics.jsonl")[-self._asked.steps :]
        return float(statistics.mean(step["seconds"] for step in steps))

    def compare(self, rate: str, sides: dict[str, list[str]]) -> dict[str, list[float]]:
        """Returns the seconds of each side's steps, by round."""
        self._cluster.limit(rate, ["login", *self._cluster.hosts])
        with contextlib.ExitStack() as stack:
            runs = {name: self._start(stack, name, sets) for name, sets in sides.items()}
            turns = {name: functools.partial(self._turn, own) for name, own in runs.items()}
            seconds = take_turns(rate, dict(turns), self._asked.rounds)
            for steps in zip(*(own.run.lines("metrics.jsonl") for own in runs.values())):
                assert len({step["loss"] for step in steps}) == 1, "a setting has changed the loss"
            return seconds


def launch_ratios(bench: Bench, rate: str, rivals: list[str], launch: int) -> dict[str, float]:
    """Returns the automatic setting's speed over each rival's. Each launch starts another first."""
    names = [*rivals, AUTOMATIC]
    first = launch % len(names)
    order = names[first:] + names[:first]
    seconds = bench.compare(rate, {name: MANUAL.get(name, []) for name in order})
    return {name: sum(seconds[name]) / sum(seconds[AUTOMATIC]) for name in rivals}


def figures(bench: Bench, rates: list[str], launches: int) -> Iterator[dict[str, Any]]:
    for rate in rates:
        survey = bench.compare(
            rate, {**(PARTS if rate == rates[0] else {}), **MANUAL, AUTOMATIC: []}
        )
        speeds = {name: TOKENS / statistics.mean(each) for name, each in survey.items()}
        for name, speed in speeds.items():
            yield {"name": f"buckets.{rate}.{name}", "value": speed, "unit": "tokens/s"}
        rivals = sorted(MANUAL, key=speeds.__getitem__)[-FINALISTS:]
        finals = [launch_ratios(bench, rate, rivals, launch) for launch in range(launches)]
        lines: list[dict[str, Any]] = []
        for name in rivals:
            ratios = [final[name] for final in finals]
            lines.append(
                {
                    "name": f"buckets.{rate}.automatic_to_{name}",
                    "value": statistics.mean(ratios),
                    "unit": "",
                    "standard_error": statistics.stdev(ratios) / math.sqrt(launches),
                }
            )
        yield from lines
        lowest = min(lines, key=operator.itemgetter("value"))
        yield {**lowest, "name": f"buckets.{rate}.automatic_to_best_manual"}


def text_of(line: dict[str, Any]) -> str:
    error = f"± {line['standard_error']:.2g}" if "standard_error" in line else ""
    return f"{line['name']}: {line['value']:.4g} {line['unit']}{error}"


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--quick", action="store_true", help="three rounds and two launches")
    parser.add_argument(
        "--rates",
        nargs="+",
        default=["1gbit", "4gbit"],
        help="as tc writes them; bucketing and reordering alone run only at the first",
    )
    parser.add_argument("--rounds", type=int, default=20, help="of the survey, and of each launch")
    parser.add_argument("--launches", type=int, default=8, help="of the fastest settings")
    parser.add_argument("--steps", type=int, default=2, help="timed steps per turn")
    asked = parser.parse_args()
    if min(asked.rounds, asked.steps) < 1 or asked.launches < 2:
        parser.error("--rounds and --steps must be at least 1, and --launches at least 2")
    if asked.quick:
        asked.rounds, asked.launches = 3, 2
    return asked


def main() -> None:
    asked = parse_arguments()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))  # leave nothing frozen
    with tempfile.TemporaryDirectory(prefix="teson-bench-") as folder:
        case = Case(pathlib.Path(folder))
        try:
            with Cluster(2, case.folder) as cluster:
                for line in figures(Bench(case, cluster, asked), asked.rates, asked.launches):
                    print(json.dumps(line) if asked.json else text_of(line), flush=True)
        except Skip as reason:
            print(f"without the link between two hosts: {reason}", file=sys.stderr)
        finally:
            case.end()


if __name__ == "__main__":
    main()
