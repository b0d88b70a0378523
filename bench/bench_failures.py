#!/usr/bin/env python3
"""Measures the time that one unchanged Trainer script loses to its saves and to the same kills.

Its passes sleep, and its storage takes 50 MB/s. It saves every five minutes, and is killed about as
often. The sides mostly sleep, so they run together, shifted so that their restarts seldom meet.
Each restart still slows the others' steps a little, which weighs most on the side that loses least.
The peer is torchrun at its best save interval.

The part `loop` runs a plain DDP loop instead. Under torchrun it saves at its best interval, and
under Tesón only when `teson.should_save()` is true.
"""

# mypy: allow-untyped-calls
from __future__ import annotations

import argparse
import itertools
import math
import os
import pathlib
import random
import re
import signal
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple

from bench_fsdp import HERE, OWN, figure, report

# isort: split
from harness import TESON  # type: ignore[import-not-found]
from interpreter import PACKAGE  # type: ignore[import-not-found]
from launching import ENVIRONMENT, PYTHON, read_lines

PEER_AT_BEST = "torchrun_at_best_interval"
ASKING = "teson_should_save"
PARTS = {
    "trainer": ("torchrun", PEER_AT_BEST, "teson_torchrun", "teson_launch"),
    "loop": (PEER_AT_BEST, ASKING),
}
PASS_SECONDS = 5
WRITE_SECONDS = 2  # 100 MB
SHIFT_SECONDS = 20
RECOVERY_SECONDS = 20


class Step(NamedTuple):
    """As one worker has seen it end."""

    number: int
    ended: float
    pid: int


def gaps_between_kills(asked: argparse.Namespace) -> list[float]:
    """Evenly spaced quantiles of an exponential distribution, so that a few are typical."""
    gaps = [-asked.period * math.log((each + 0.5) / asked.kills) for each in range(asked.kills)]
    random.Random(asked.seed).shuffle(gaps)
    return gaps


class Side:
    def __init__(self, name: str, folder: pathlib.Path, asked: argparse.Namespace) -> None:
        self.name = name
        self._folder = folder / name
        self._asked = asked
        self._kills: list[float] = []
        self._is_loop = folder.name == "loop"
        self._pass_seconds: float = asked.loop_pass if self._is_loop else PASS_SECONDS
        self._write_seconds: float = asked.loop_save if self._is_loop else WRITE_SECONDS
        best = math.sqrt(2 * self._write_seconds * asked.period)
        interval = best if name == PEER_AT_BEST else asked.period
        self._save_steps = 10**9 if name == ASKING else round(interval / self._pass_seconds)

    def _command(self) -> list[Any]:
        own = [f"--run-dir={self._folder}/run", f"--set=model.python={PYTHON}"]
        ranks = ["--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=2"]
        launcher = [PYTHON, "-m", "torch.distributed.run", "--max-restarts=99", *ranks]
        if self.name in ("teson_torchrun", ASKING):
            launcher = [TESON, "torchrun", *own, *ranks]
        if self.name == "teson_launch":
            launcher = [TESON, "launch", *own, "--replicas=2", "--torchrun-ranks=2"]
        words = [self._folder, str(self._save_steps), str(self._pass_seconds)]
        if self._is_loop:
            words.append(str(self._write_seconds))
        script = "sleeping_loop.py" if self._is_loop else "sleeping_trainer.py"
        return [*launcher, HERE / "peers/pytorch" / script, *words]

    def _read_steps(self) -> list[Step]:
        lines = map(str.split, (self._folder / "times").read_text().splitlines())
        return [Step(int(n), float(at), int(pid)) for n, at, pid in lines]

    def _wait_for_second_worker(self, job: subprocess.Popen[bytes]) -> int:
        while job.poll() is None:
            pids = dict.fromkeys(each.pid for each in self._read_steps())
            living = [pid for pid in pids if os.path.exists(f"/proc/{pid}")]
            if len(living) == 2:
                return living[1]
            time.sleep(0.5)
        sys.exit((self._folder / "log").read_text())

    def run(self, place: int) -> None:
        time.sleep(SHIFT_SECONDS * place)
        (self._folder / "out").mkdir(parents=True)
        (self._folder / "times").touch()
        env = os.environ | ENVIRONMENT | {"GLOO_SOCKET_IFNAME": "lo"}
        del env["TESON_STANDBY_SECONDS"]
        if self._is_loop:
            env["PYTHONPATH"] = str(PACKAGE)
        env["LD_PRELOAD"] = str(self._folder.parents[1] / "slow.so")
        env["SLOW_STORAGE"] = str(self._folder)
        # With its agent's store, a restarted worker may read the address of its predecessor.
        env["TORCH_DISABLE_SHARE_RDZV_TCP_STORE"] = "1"
        with (self._folder / "log").open("w") as log:
            job = subprocess.Popen(self._command(), env=env, stdout=log, stderr=log)
        try:
            # One kill is not counted, since Tesón presumes one a day until it has seen any.
            worker = self._wait_for_second_worker(job)
            time.sleep(2 * self._pass_seconds + self._write_seconds)
            os.kill(worker, signal.SIGKILL)
            time.sleep(1)
            self._wait_for_second_worker(job)
            time.sleep(2 * self._pass_seconds)
            began = time.monotonic()
            for due in itertools.accumulate(gaps_between_kills(self._asked)):
                time.sleep(max(1, began + due - time.monotonic()))
                os.kill(self._wait_for_second_worker(job), signal.SIGKILL)
                self._kills.append(time.monotonic())
            time.sleep(RECOVERY_SECONDS)
            self._wait_for_second_worker(job)
            time.sleep(RECOVERY_SECONDS)
            self._all_steps = [each for each in self._read_steps() if each.ended > began]
            events = self._folder / "run/events.jsonl"
            self._events = read_lines(events) if events.exists() else []
        finally:
            job.terminate()
            job.wait()
        self._steps = self._all_steps[:1]
        for step in self._all_steps:
            last = self._steps[-1]
            # Under `teson launch`, an old step is that of a replacement that catches up.
            is_later = step.ended > last.ended + self._pass_seconds
            is_repeated = self.name != "teson_launch" and is_later
            if step.number > last.number or is_repeated:
                self._steps.append(step)
        self._pairs = list(zip(self._steps, self._steps[1:]))
        self.step_seconds = statistics.median(b.ended - a.ended for a, b in self._pairs)

    def lost_per_kill(self) -> float:
        """All time beyond that of the steps that count, each at the side's own median."""
        first, *_, last = self._steps
        useful = (last.number - first.number) * self.step_seconds
        return (last.ended - first.ended - useful) / len(self._kills)

    def _recoveries(self) -> Iterator[tuple[float, float]]:
        """Each kill, and the end of a new worker's first step."""
        for kill in self._kills:
            old = {each.pid for each in self._all_steps if each.ended < kill}
            yield kill, next(each.ended for each in self._all_steps if each.pid not in old)

    def _delays(self) -> list[tuple[int, float]]:
        """After each step outside the recoveries: how late the next one was."""
        recoveries = list(self._recoveries())
        return [
            (before.number, after.ended - before.ended - self.step_seconds)
            for before, after in self._pairs
            if not any(kill < after.ended and before.ended < end for kill, end in recoveries)
        ]

    def own_saves(self) -> list[int]:
        return [each["step"] for each in self._events if each["kind"] == "checkpoint"]

    def stall_seconds(self) -> float:
        """The median, of snapshots if there are any."""
        snapshots = {step for step in self.own_saves() if step % self._save_steps}
        saves = snapshots or range(0, 10**6, self._save_steps)
        return statistics.median(delay for step, delay in self._delays() if step in saves)

    def predicted_per_kill(self) -> float:
        """By `teson simulate`, from the measured restart, stalls and checkpoint interval."""
        saves = sorted(set(self.own_saves()))
        gap = max(each.number for each in self._steps) if self.name == ASKING else self._save_steps
        gaps = [b - a for a, b in zip(saves, saves[1:])] or [gap]
        # A kill is likelier to fall into a long one.
        interval = self.step_seconds * sum(gap * gap for gap in gaps) / sum(gaps)
        stalled = statistics.mean(delay for _, delay in self._delays()) / self.step_seconds
        restart = statistics.mean(end - kill for kill, end in self._recoveries())
        times = {"detect": 0, "replace": 0, "checkpoint": interval}
        times["stall"] = max(0, stalled * interval)
        times["write"] = max(WRITE_SECONDS, self.step_seconds) if self._events else 0
        if self._is_loop:  # Its saves are blocking, and hold from their end on.
            times["write"] = 0
        times["resume"] = restart - self.step_seconds
        strategy = "hyperpod:"
        if self.name == "teson_launch":
            strategy = "groups:group=50,waves=2,"
            times["resume"] = restart  # In that step, the replacement has only followed.
            # No kill here hits the survivor, so no step is repeated, however old the checkpoint.
            times["checkpoint"] = self.step_seconds
            times["stall"] = max(0, stalled * self.step_seconds)
            times["write"] = 0
        strategy += ",".join(f"{name}={seconds:.3f}s" for name, seconds in times.items())
        period = (self._steps[-1].ended - self._steps[0].ended) / len(self._kills)
        options = ["--hosts=100", f"--failures={3600 / period}", f"--strategy={strategy}"]
        table = subprocess.check_output([TESON, "simulate", *options], text=True)
        return period * (1 - float(re.findall(r"([\d.]+) %", table)[-1]) / 100)


def run_sides(case: Any, asked: argparse.Namespace, _: object) -> dict[str, dict[str, Side]]:
    library = ["-shared", "-fPIC", "-o", case.folder / "slow.so", HERE / "slow_storage.c"]
    subprocess.run(["cc", *library], check=True)
    parts = {}
    for part in asked.parts:
        sides = parts[part] = {name: Side(name, case.folder / part, asked) for name in PARTS[part]}
        with ThreadPoolExecutor(len(sides)) as threads:
            list(threads.map(Side.run, sides.values(), itertools.count()))
    return parts


def figures(parts: dict[str, dict[str, Side]]) -> Iterator[dict[str, Any]]:
    for part, sides in parts.items():
        yield from figures_of_part(f"failures.{part}", sides)


def figures_of_part(prefix: str, sides: dict[str, Side]) -> Iterator[dict[str, Any]]:
    def beside_peer(name: str, own: float, peer: float) -> Any:
        found = {OWN: [{"seconds": own}], PEER_AT_BEST: [{"seconds": peer}]}
        return figure(name, "s", found, "seconds", PEER_AT_BEST, prefix)

    peer = sides[PEER_AT_BEST]
    for name, side in sides.items():
        yield beside_peer(f"{name}.step_s", side.step_seconds, peer.step_seconds)
        yield beside_peer(f"{name}.lost_s_per_kill", side.lost_per_kill(), peer.lost_per_kill())
        share = side.predicted_per_kill() / side.lost_per_kill()
        yield {"name": f"{prefix}.{name}.predicted", "value": share, "unit": "of the measured loss"}
    if ASKING in sides:  # A few kills fall early or late in an interval by chance; this does not.
        expected = sides[ASKING].predicted_per_kill(), peer.predicted_per_kill()
        yield beside_peer(f"{ASKING}.expected_s_per_kill", *expected)
        requested = len(sides[ASKING].own_saves()) - 1
        yield {"name": f"{prefix}.{ASKING}.requested_saves", "value": requested, "unit": ""}
    if "teson_torchrun" in sides:
        stall = sides["teson_torchrun"].stall_seconds()
        yield beside_peer("snapshot_stall_s", stall, peer.stall_seconds())


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=list(PARTS))
    parser.add_argument("--quick", action="store_true", help="two kills, two minutes apart")
    parser.add_argument("--kills", type=int, default=6)
    parser.add_argument("--period", type=float, default=300, help="seconds, of saves and kills")
    parser.add_argument("--seed", type=int, default=1, help="of the kills' order")
    parser.add_argument("--loop-pass", type=float, default=PASS_SECONDS, help="seconds")
    parser.add_argument("--loop-save", type=float, default=WRITE_SECONDS, help="seconds")
    asked = parser.parse_args()
    if asked.quick:
        asked.kills = 2
        asked.period = 120
    return asked


if __name__ == "__main__":
    report(parse_arguments(), run_sides, figures, needs_peers=False)
