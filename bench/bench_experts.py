#!/usr/bin/env python3
"""Trains one unchanged Qwen3-MoE on two ranks at 1 Gbit/s, with expert parallelism and without.

The others are Tesón's own FSDP on both routes, FSDP2, and transformers' expert parallelism. The
sides run one after the other, in rounds. The two network namespaces need root.
"""

# mypy: allow-untyped-calls
from __future__ import annotations

import argparse
from collections.abc import Iterator
from typing import Any

from bench_ddp import parse_arguments
from bench_fsdp import HERE, OWN, Bench, figure, report

PEERS = ["fsdp2", "transformers_experts"]
LAYOUTS = {
    OWN: ("train.route=hooks", "cluster.expert_parallel=2"),
    "fsdp_on_hooks": ("train.route=hooks",),
    "fsdp_compiled": (),
}


class ExpertsBench(Bench):
    def __init__(self, case: Any, asked: argparse.Namespace, _: None) -> None:
        super().__init__(case, asked, HERE.parent / "build/venv/bin/python")

    def own_sides(self, cluster: Any) -> list[str]:
        return list(LAYOUTS)

    def turn_of(self, side: str, sequences: int, cluster: Any) -> Any:
        if side in PEERS:
            return self.peer_turn(side, sequences, cluster)
        self.layout = LAYOUTS[side]
        return self.own_turn(sequences, cluster)


def figures(bench: ExpertsBench) -> Iterator[dict[str, Any]]:
    found = bench.compare_at_1gbit()
    for key, unit in (("tokens_per_s", "tokens/s"), ("peak_bytes", "bytes")):
        for side in (side for side in found if side != OWN):
            line = figure(f"{key}.to_{side}", unit, found, key, side, group="experts")
            yield line | {"peer": line["peer"] if side in PEERS else f"teson {side}"}


if __name__ == "__main__":
    report(
        parse_arguments(__doc__, PEERS, steps=3, sizes=["experts"]),
        ExpertsBench,
        figures,
        needs_peers=False,
    )
