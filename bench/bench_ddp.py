#!/usr/bin/env python3
"""Trains a Hugging Face Llama on two replicas joined at 1 Gbit/s: with Tesón, and with DDP.

Each replica has one lane, whose pass takes about as long as the all-reduce. The sides take turns,
as in bench_fsdp.py. The link is between network namespaces, which need root.
"""

# bench_fsdp.py has no type annotations.
# mypy: allow-untyped-calls
from __future__ import annotations

import argparse
from collections.abc import Iterator
from typing import Any

from bench_fsdp import OWN, RANKS, Bench, figure, median, report

PEERS = ["ddp", "ddp_small_buckets"]


class Replicas(Bench):
    layout = ("cluster.shards=1", f"cluster.replicas={RANKS}", f"cluster.min_replicas={RANKS}")

    def own_sides(self, cluster: object) -> list[str]:
        return [OWN]


def figures(bench: Replicas) -> Iterator[dict[str, Any]]:
    found = bench.compare_at_1gbit()
    key = "tokens_per_s"
    best = max(found.keys() - {OWN}, key=lambda peer: median(found[peer], key), default=None)
    yield figure(f"1gbit.{key}", "tokens/s", found, key, best, group="ddp")
    if "ddp" in found:
        yield figure(f"1gbit.{key}.to_default", "tokens/s", found, key, "ddp", group="ddp")


def parse_arguments(
    about: str, peers: list[str], steps: int, sizes: list[str]
) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=about.partition("\n")[0])
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--quick", action="store_true", help="one round")
    parser.add_argument("--peers", nargs="*", choices=peers, default=peers)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--steps", type=int, default=steps, help="timed steps per turn")
    parser.add_argument("--sequences", type=int, default=2, help="per worker and step")
    parser.add_argument("--size", choices=sizes, default=sizes[0])
    asked = parser.parse_args()
    if asked.quick:
        asked.rounds = 1
    return asked


if __name__ == "__main__":
    report(parse_arguments(__doc__, PEERS, steps=5, sizes=["small", "tiny"]), Replicas, figures)
