#!/usr/bin/env python3
"""Times each feature beside what a user would run instead, and prints one table, worst ratio first.

The sides take turns, and a ratio above 1 means that Tesón is faster. A row whose name ends in
`:large` has ten times the input, and its `growth` is its time over that of the small input.

The part `commands` is in feature_commands.py. In the other parts, each side runs the workloads of
peers/pytorch/workloads.py on two workers with one thread each. The two jobs take their steps in
turn, so that a change in the machine's speed affects both. A trial gives each side's median step,
and four more rows for each size:

- `start` is the time from the command to the end of the first step.
- `memory` is the peer's peak resident set over ours, after all workloads.
- `checkpoints` saves the whole state in every step.
- `resume` is the time from the command to the end of the first step after that job's checkpoint.
"""

# The harness has no type annotations.
# mypy: allow-untyped-calls
from __future__ import annotations

import argparse
import collections
import itertools
import os
import pathlib
import select
import shutil
import socket
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from bench_fsdp import HERE, OWN, figure, median, report
from feature_commands import PEERS, Commands

# isort: split
from harness import TESON  # type: ignore[import-not-found]
from launching import ENVIRONMENT, PYTHON

SCRIPT = HERE / "peers/pytorch/workloads.py"
KINDS = """narrow resnet t5 experts lora adafactor logging callback export evaluation
generation dpo grpo loop""".split()
SIZES = {"small": "", "large": ":large", "wide": ":wide"}
WARM_STEPS = 4  # as in the script
SAVED_STEPS = WARM_STEPS + 5
TWO_RANKS = ["--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=2"]
LAUNCH = ["launch", "--set=train.device=cpu", "--set=checkpoint.interval=off"]
Rates = dict[str, float]  # how often in a second a side does each row's work


class Layout(NamedTuple):
    words: list[str]  # of Tesón's command
    peer: str
    unsupported: tuple[str, ...] = ()  # the kinds of workload that the peer cannot run


LAYOUTS = {
    "replicas": Layout([*LAUNCH, "--replicas=2", "--set=cluster.min_replicas=2"], "ddp"),
    "shards": Layout([*LAUNCH, "--replicas=1", "--shards=2"], "fsdp2", ("adafactor",)),
    "torchrun": Layout(["torchrun", *TWO_RANKS], "ddp"),
}


class Session:
    """A running command. Its workers wait after each step until the next call of `step`."""

    def __init__(self, command: list[Any], env: dict[str, str], folder: pathlib.Path) -> None:
        """Returns after the first step."""
        self._log = folder / "log"
        self._seconds: dict[str, list[float]] = collections.defaultdict(list)
        self.peak_bytes = 0
        began = time.monotonic()
        (folder / "socket").unlink(missing_ok=True)
        with socket.socket(socket.AF_UNIX) as server, self._log.open("w") as log:
            server.bind(str(folder / "socket"))
            server.listen()
            self._process = subprocess.Popen(command, env=env, stdout=log, stderr=log)
            self._workers = [self._accept(server) for _ in range(2)]
        self._wait_for_step()
        self.start_seconds = time.monotonic() - began

    def _accept(self, server: socket.socket) -> socket.socket:
        while not select.select([server], [], [], 1)[0]:
            if self._process.poll() is not None:
                sys.exit(self._log.read_text())
        return server.accept()[0]

    def _wait_for_step(self) -> str:
        """Returns the name of the workload, or "" once the command has ended."""
        reports = [worker.recv(256).decode().split() for worker in self._workers]
        if not all(reports):
            if self._process.wait():
                sys.exit(self._log.read_text())
            return ""
        self.peak_bytes = max(int(peak_bytes) for _, peak_bytes in reports)
        return reports[0][0]

    def step(self) -> bool:
        """Times one more step. Returns False if there was none."""
        began = time.monotonic()
        for worker in self._workers:
            worker.sendall(b".")
        if name := self._wait_for_step():
            self._seconds[name].append(time.monotonic() - began)
        return bool(name)

    def rates(self) -> Rates:
        timed = {name: seconds[WARM_STEPS:] for name, seconds in self._seconds.items()}
        return {name: 1 / statistics.median(seconds) for name, seconds in timed.items() if seconds}

    def finish(self) -> Rates:
        while self.step():
            pass
        return self.rates()


class Scripts:
    def __init__(self, folder: pathlib.Path, layout: Layout, asked: argparse.Namespace) -> None:
        self._folder = folder / "trial"
        self._models = folder / "models"
        self._layout = layout
        self._sizes = [SIZES[name] for name in asked.sizes]
        self._kinds = [each for each in asked.workloads if each not in layout.unsupported]
        if not self._models.exists():
            subprocess.run([PYTHON, SCRIPT, self._models], check=True, capture_output=True)

    def trial(self, sides: Sequence[str]) -> dict[str, Rates]:
        found: dict[str, Rates] = {side: {} for side in sides}
        for size in self._sizes:
            workloads = [kind + size for kind in self._kinds]
            sessions = {side: self._start(side, "steps", workloads) for side in sides}
            while all([session.step() for session in sessions.values()]):
                pass
            for side, session in sessions.items():
                found[side] |= session.rates() | self._save_and_resume(side, size)
                found[side][f"start{size}"] = 1 / session.start_seconds
                found[side][f"memory{size}"] = 1 / session.peak_bytes
            shutil.rmtree(self._folder)
        return found

    def _save_and_resume(self, side: str, size: str) -> Rates:
        """The side runs alone, since it may write in the background."""
        workloads = [f"checkpoints{size}"]
        options = ["--set=checkpoint.every=1", f"--steps={SAVED_STEPS}"]
        rates = self._start(side, "saves", workloads, options).finish()
        resumed = self._start(side, "saves", workloads, [f"--steps={SAVED_STEPS + 1}"])
        resumed.finish()
        return rates | {f"resume{size}": 1 / resumed.start_seconds}

    def _start(
        self, side: str, job: str, workloads: list[str], launch_options: Sequence[str] = ()
    ) -> Session:
        (folder := self._folder / side / job).mkdir(parents=True, exist_ok=True)
        command = [PYTHON, "-m", "torch.distributed.run", *TWO_RANKS]
        if side == OWN:
            command = [TESON, *self._layout.words, f"--run-dir={folder}/run"]
        env = os.environ | ENVIRONMENT | {"GLOO_SOCKET_IFNAME": "lo", "TESON_PYTHON": str(PYTHON)}
        env["PYTHONDONTWRITEBYTECODE"] = ""  # An installed package has its bytecode.
        env["BENCH_SIDE"] = self._layout.peer
        if "launch" in command:
            env["BENCH_SIDE"] = "launch"
            command += launch_options
        return Session([*command, SCRIPT, self._models, folder, *workloads], env, folder)


class Bench:
    def __init__(self, case: Any, asked: argparse.Namespace, _: object) -> None:
        self.asked = asked
        self._folder = case.folder

    def rows(self, part: str) -> Iterator[dict[str, Any]]:
        layout = LAYOUTS.get(part)
        work = Scripts(self._folder, layout, self.asked) if layout else Commands(self._folder)
        orders = itertools.cycle([("peer", OWN), (OWN, "peer")])
        trials = [work.trial(next(orders)) for _ in range(self.asked.rounds)]
        own, peers = ([trial[side] for trial in trials] for side in (OWN, "peer"))
        for row in own[0]:
            peer = layout.peer if layout else PEERS.get(row)
            unit = "1/byte" if row.startswith("memory") else "1/s"
            line = figure(f"{part}.{row}", unit, {OWN: own, peer: peers}, row, peer, "features")
            if (small := row.removesuffix(":large")) != row and small in own[0]:
                line["growth"] = median(own, small) / median(own, row)
            yield line


def figures(bench: Bench) -> list[dict[str, Any]]:
    rows = (row for part in bench.asked.parts for row in bench.rows(part))
    return sorted(rows, key=lambda row: row.get("ratio", float("inf")))


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parts = [*LAYOUTS, "commands"]
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--quick", action="store_true", help="one round, with small scripts")
    parser.add_argument("--parts", nargs="+", choices=parts, default=parts)
    parser.add_argument("--workloads", nargs="+", choices=KINDS, default=KINDS)
    parser.add_argument("--sizes", nargs="+", choices=SIZES, default=list(SIZES))
    parser.add_argument("--rounds", type=int, default=3)
    asked = parser.parse_args()
    if asked.quick:
        asked.rounds = 1
        asked.sizes = ["small"]
    return asked


if __name__ == "__main__":
    report(parse_arguments(), Bench, figures, needs_peers=False)
