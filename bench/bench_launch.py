#!/usr/bin/env python3
"""Runs one Trainer script on two workers, under `teson launch` and under torchrun.

It measures the throughput on one host and at 1 Gbit/s (between network namespaces, which need
root), with the sides taking turns, and then the time that the same kills cost each side.
"""

# The harness has no type annotations.
# mypy: allow-untyped-calls
from __future__ import annotations

import argparse
import os
import pathlib
import shutil
import socket
import statistics
import subprocess
import sys
from collections.abc import Iterator
from typing import Any

from bench_fsdp import HERE, OWN, figure, report

# isort: split
from launching import ENVIRONMENT, PYTHON, start
from namespaces import Cluster

SCRIPT = HERE / "peers/pytorch/trainer_script.py"
PEER = "torchrun"
TOKENS_PER_STEP = 2 * 2 * 256
WARM_STEPS = 2
Times = list[tuple[int, float]]  # when each step has ended, repeated ones too


def step_seconds(times: Times) -> float:
    """The median, which kills and checkpoints do not move."""
    pairs = zip(times[WARM_STEPS - 1 :], times[WARM_STEPS:])
    return statistics.median(end - begin for (_, begin), (_, end) in pairs)


class Bench:
    def __init__(self, case: Any, asked: argparse.Namespace, _: object) -> None:
        self.case, self.asked = case, asked
        self._turns = 0

    def turn(self, side: str, numbers: list[int], cluster: Any = None) -> Times:
        self._turns += 1
        folder = self.case.folder / f"out-{self._turns}"
        folder.mkdir()
        command = [SCRIPT, folder, *map(str, numbers)]
        self._own(command, cluster) if side == OWN else self._torchrun(command, cluster, folder)
        lines = map(str.split, (folder / "times").read_text().splitlines())
        shutil.rmtree(folder)
        return [(int(step), float(instant)) for step, instant in lines]

    def _own(self, command: list[Any], cluster: Any) -> None:
        hosts = (
            {}
            if not cluster
            else {"prefix": cluster.on_near(), "env": {"TESON_SSH": str(cluster.ssh)}}
        )
        options = ["--lanes=2", *(["--hosts", ",".join(cluster.hosts)] if cluster else [])]
        sets = ["cluster.heartbeat_ms=100"]  # the default
        run = start(
            self.case, f"run-{self._turns}", command, 2, sets=sets, options=options, **hosts
        )
        if run.wait(600).status != 0:
            sys.exit(run.text())
        shutil.rmtree(run.folder / "checkpoints", ignore_errors=True)

    def _torchrun(self, command: list[Any], cluster: Any, folder: pathlib.Path) -> None:
        with socket.socket() as free:
            free.bind(("127.0.0.1", 0))
            port = free.getsockname()[1]
        torchrun = [PYTHON, "-m", "torch.distributed.run"]
        alone = ["--rdzv-backend=c10d", f"--rdzv-endpoint=127.0.0.1:{port}", "--max-restarts=9"]
        commands = [[*torchrun, *alone, "--local-addr=127.0.0.1", "--nproc-per-node=2"]]
        if cluster:
            meeting = ["--nnodes=2", "--master-addr=10.97.54.2", f"--master-port={port}"]
            hosts = enumerate(cluster.hosts)
            commands = [[*cluster.on(h), *torchrun, *meeting, f"--node-rank={i}"] for i, h in hosts]
        env = os.environ | ENVIRONMENT | {"GLOO_SOCKET_IFNAME": "line" if cluster else "lo"}
        # With its agent's store, a restarted worker may read the address of its predecessor.
        env["TORCH_DISABLE_SHARE_RDZV_TCP_STORE"] = "1"
        with (folder / "log").open("w") as log:
            agents = [
                subprocess.Popen([*c, *command], env=env, stdout=log, stderr=log) for c in commands
            ]
        statuses = [agent.wait() for agent in agents]
        if any(statuses):
            sys.exit((folder / "log").read_text())

    def throughput(self, cluster: Any = None) -> dict[str, list[dict[str, float]]]:
        found: dict[str, list[dict[str, float]]] = {OWN: [], PEER: []}
        for number in range(self.asked.rounds):
            for side in (OWN, PEER) if number % 2 else (PEER, OWN):
                times = self.turn(side, [WARM_STEPS + self.asked.steps, 0], cluster)
                found[side].append({"tokens_per_s": TOKENS_PER_STEP / step_seconds(times)})
        return found

    def lost_per_kill(self, side: str, save_steps: int) -> float:
        """The seconds beyond those of undisturbed steps, checkpoints included."""
        kills, steps = self.asked.kills, self.asked.kills[-1] + self.asked.kills[0] - 2
        times = self.turn(side, [steps, save_steps, *kills])
        lost = times[-1][1] - times[WARM_STEPS - 1][1] - (steps - WARM_STEPS) * step_seconds(times)
        return float(lost / len(kills))


def figures(bench: Bench) -> Iterator[dict[str, Any]]:
    parts, key = bench.asked.parts, "tokens_per_s"
    if "loopback" in parts:
        yield figure(f"loopback.{key}", "tokens/s", bench.throughput(), key, PEER, "launch")
    if "kills" in parts:
        own = bench.lost_per_kill(OWN, 0)
        peers = {every: bench.lost_per_kill(PEER, every) for every in bench.asked.saves}
        for every, lost in peers.items():
            yield {"name": f"launch.torchrun_lost_s.save_steps_{every}", "value": lost, "unit": "s"}
        found = {OWN: [{"lost": own}], PEER: [{"lost": min(peers.values())}]}
        yield figure("lost_s_per_kill", "s", found, "lost", PEER, "launch")
    if "1gbit" in parts:
        with Cluster(2, bench.case.folder) as cluster:
            cluster.limit("1gbit")
            yield figure(f"1gbit.{key}", "tokens/s", bench.throughput(cluster), key, PEER, "launch")


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parts = ["loopback", "kills", "1gbit"]
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--quick", action="store_true", help="one round and one interval")
    parser.add_argument("--parts", nargs="*", choices=parts, default=parts)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--steps", type=int, default=8, help="timed steps per turn")
    parser.add_argument("--kills", type=int, nargs="+", default=[18, 39], help="their steps")
    parser.add_argument(
        "--saves", type=int, nargs="+", default=[3, 6, 10], help="torchrun's save_steps"
    )
    asked = parser.parse_args()
    if asked.quick:
        asked.rounds, asked.saves = 1, asked.saves[1:2]
    return asked


if __name__ == "__main__":
    report(parse_arguments(), Bench, figures, needs_peers=False)
