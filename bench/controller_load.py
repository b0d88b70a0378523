#!/usr/bin/env python3
"""controller_load.py TESON [NODES]: how busy `teson torchrun`'s controller is with 16,384 ranks.

The controller, its agents and its keepers are real. This file also stands in for each node, whose
ranks make a step a second and have 20 process groups each. They report eight at a time, as if
they were on 2,048 nodes.
"""

from __future__ import annotations

import json
import os
import select
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path

RANKS = 16384
RANKS_PER_PIECE = 8
STEPS = 40
DIGESTS = "weights_before optimizer_before weights optimizer layout inputs rates random"


def run_node() -> None:
    keeper = socket.socket(fileno=0)
    orders = keeper.makefile("rb", buffering=0)
    ranks = range(1)

    def send(kind: str, **fields: object) -> None:
        line = json.dumps({"kind": kind, **fields})[:-1]
        for at in range(0, len(ranks), RANKS_PER_PIECE):
            piece = ranks[at : at + RANKS_PER_PIECE]
            keeper.sendall("".join(f'{line}, "rank": {rank}}}\n' for rank in piece).encode())
            time.sleep(0.4 * len(piece) / len(ranks))

    send("hello")
    count = RANKS // json.loads(orders.readline())["nodes"]
    send("ready", ranks=count)
    while (order := json.loads(orders.readline()))["kind"] == "survey":
        send("surveyed")
    first = order["first_rank"]
    ranks = range(first, first + count)
    send("joined", world_size=RANKS)
    began = time.time()
    for step in range(1, 10 * STEPS):
        while select.select([keeper], [], [], max(0, began + step - time.time()))[0]:
            orders.readline()  # a poll
            issued = {f"{group}/{first * (group % 2)}": step for group in range(20)}
            send("collectives", total=step, issued=issued, stuck=0)
        digests = dict.fromkeys(DIGESTS.split(), 2**39 + step)
        send("step", step=step, seconds=1, loss=2.5, rate=1e-4, scale=1, passes=1, **digests)


def measure(teson: str, nodes: int, folder: Path) -> None:
    programs = {
        "ssh": 'SLURMD_NODENAME=$1 exec sh -c "$2"',
        "python": f"exec {sys.executable} -S {Path(__file__).absolute()} node",
    }
    for name, text in programs.items():
        (folder / name).write_text(f"#!/bin/sh\n{text}\n")
        (folder / name).chmod(0o755)
    words = [teson, "torchrun", f"--run-dir={folder}/run", "--listen=tcp:127.0.0.1:0"]
    words += ["--hosts", ",".join(f"n{each}" for each in range(nodes)), "--health=ignore"]
    words += ["--set=cluster.heartbeat_ms=5000", f"--set=model.python={folder}/python", __file__]
    job = subprocess.Popen(words, env=os.environ | {"TESON_SSH": f"{folder}/ssh"})

    def seconds_until(step: int) -> dict[str, float]:
        metrics = folder / "run/metrics.jsonl"
        while job.poll() is None and (
            not metrics.exists() or metrics.read_text().count("\n") < step
        ):
            time.sleep(0.1)
        threads = Path(f"/proc/{job.pid}/task").iterdir()
        cpu = {int(at.name): int((at / "schedstat").read_text().split()[0]) / 1e9 for at in threads}
        own = cpu.pop(job.pid)
        return {"wall": time.time(), "its thread": own, "the busiest other": max(cpu.values())}

    try:
        before = seconds_until(5)
        for name, seconds in seconds_until(5 + STEPS).items():
            print(f"{name}: {(seconds - before[name]) / STEPS:.3f} s a step")
    finally:
        job.kill()


if __name__ == "__main__":
    if sys.argv[1] == "node":
        run_node()
    else:
        with tempfile.TemporaryDirectory() as temporary:
            measure(sys.argv[1], int(sys.argv[2]) if sys.argv[2:] else 64, Path(temporary))
