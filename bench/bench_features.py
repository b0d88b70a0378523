#!/usr/bin/env python3
"""Times ordinary jobs under Tesón and under torchrun, and prints one table, worst ratio first.

Each side runs the workloads of peers/pytorch/workloads.py one after the other, on two workers with
one thread each, and the sides take turns. A trial gives each side's median step. The row `start`
is the time from the command to the end of the first step. A ratio above 1 means that Tesón is
faster.
"""

# The harness has no type annotations.
# mypy: allow-untyped-calls
from __future__ import annotations

import argparse
import collections
import itertools
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator
from typing import Any, NamedTuple

from bench_fsdp import HERE, OWN, figure, report

# isort: split
from harness import TESON  # type: ignore[import-not-found]
from launching import ENVIRONMENT, PYTHON

SCRIPT = HERE / "peers/pytorch/workloads.py"
KINDS = "llama resnet evaluation t5 experts lora adafactor dpo grpo".split()
WORKLOADS = [*KINDS, *(f"{kind}:large" for kind in KINDS)]
WARM_STEPS = 4  # as in the script
TWO_RANKS = ["--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=2"]
LAUNCH = ["launch", "--lanes=2", "--set=train.device=cpu", "--set=checkpoint.interval=off"]


class Layout(NamedTuple):
    words: list[str]  # of Tesón's command
    peer: str
    unsupported: tuple[str, ...] = ()  # the kinds of workload that the peer cannot run


LAYOUTS = {
    "replicas": Layout([*LAUNCH, "--replicas=2", "--set=cluster.min_replicas=2"], "ddp"),
    "shards": Layout([*LAUNCH, "--replicas=1", "--shards=2"], "fsdp2", ("adafactor",)),
    "torchrun": Layout(["torchrun", *TWO_RANKS], "ddp"),
}


class Bench:
    def __init__(self, case: Any, asked: argparse.Namespace, _: object) -> None:
        self.asked = asked
        self._folders = (case.folder / f"turn-{number}" for number in itertools.count())
        self._models = case.folder / "models"
        subprocess.run([PYTHON, SCRIPT, self._models], check=True, capture_output=True)

    def turn(self, side: str, layout: Layout) -> dict[str, float]:
        """Returns how often in a second the side does each row's work."""
        (folder := next(self._folders)).mkdir()
        command = [PYTHON, "-m", "torch.distributed.run", *TWO_RANKS]
        if side == OWN:
            command = [TESON, *layout.words, f"--run-dir={folder}/run"]
        command += [SCRIPT, self._models, folder]
        command += (
            each for each in self.asked.workloads if not each.startswith(layout.unsupported)
        )
        env = os.environ | ENVIRONMENT | {"GLOO_SOCKET_IFNAME": "lo", "TESON_PYTHON": str(PYTHON)}
        env["BENCH_FSDP"] = f"{side == 'fsdp2':d}"
        began = time.monotonic()
        done = subprocess.run(command, env=env, capture_output=True, text=True, check=False)
        if done.returncode:
            sys.exit(done.stdout + done.stderr)
        ends = collections.defaultdict(list)
        for name, instant in map(str.split, (folder / "events").read_text().splitlines()):
            ends[name].append(float(instant))
        rates = {"start": 1 / (min(map(min, ends.values())) - began)}
        for name, instants in ends.items():
            steps = itertools.pairwise(instants[WARM_STEPS - 1 :])
            rates[name] = 1 / statistics.median(end - begin for begin, end in steps)
        return rates

    def rows(self, name: str) -> Iterator[dict[str, Any]]:
        layout = LAYOUTS[name]
        found: dict[str, list[dict[str, float]]] = {OWN: [], layout.peer: []}
        for number in range(self.asked.rounds):
            for side in found if number % 2 else reversed(found):
                found[side].append(self.turn(side, layout))
        for row in found[OWN][0]:
            yield figure(f"{name}.{row}", "1/s", found, row, layout.peer, "features")


def figures(bench: Bench) -> list[dict[str, Any]]:
    rows = (row for name in bench.asked.layouts for row in bench.rows(name))
    return sorted(rows, key=lambda row: row["ratio"])


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--quick", action="store_true", help="one round")
    parser.add_argument("--layouts", nargs="+", choices=LAYOUTS, default=list(LAYOUTS))
    parser.add_argument("--workloads", nargs="+", choices=WORKLOADS, default=WORKLOADS)
    parser.add_argument("--rounds", type=int, default=3)
    asked = parser.parse_args()
    if asked.quick:
        asked.rounds = 1
    return asked


if __name__ == "__main__":
    report(parse_arguments(), Bench, figures, needs_peers=False)
