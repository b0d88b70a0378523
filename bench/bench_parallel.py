#!/usr/bin/env python3
"""Trains a Llama on two ranks beside DTensor's tensor parallelism and torch.distributed.pipelining.

Each rank has one thread. The sides take turns of one step, as in bench_smollm.py.
"""

# The harness has no type annotations.
# mypy: allow-untyped-calls

from __future__ import annotations

import argparse
import contextlib
import json
import os
import pathlib
import shutil
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from typing import Any

from bench_smollm import HERE, OwnRun, cpu_name, take_turns, text_of
from harness import Case  # type: ignore[import-not-found]

MICROBATCHES, LENGTH = 4, 512
# 39 million parameters. The head is about one block's work.
MODEL = {
    "hidden": ("hidden_size", 512),
    "layers": ("num_hidden_layers", 9),
    "heads": ("num_attention_heads", 8),
    "kv_heads": ("num_key_value_heads", 4),
    "feed_forward": ("intermediate_size", 1536),
    "vocabulary": ("vocab_size", 8192),
    "context": ("max_position_embeddings", LENGTH),
}
JOB = f"""
batch = {{lanes = 1, microbatches = {MICROBATCHES}, sequences = 1, sequence_length = {LENGTH}}}
train = {{device = "cpu", threads = 1, steps = 10000, evaluate_batches = 0}}
cluster = {{replicas = 1, heartbeat_ms = 60000}}
checkpoint = {{interval = "off"}}
[model]
tied_head = false
""" + "".join(f"{key} = {value}\n" for key, (_, value) in MODEL.items())
PEERS = {"tensor": "DTensor", "pipeline": "torch.distributed.pipelining"}


class Peer:
    def __init__(self, stack: contextlib.ExitStack, way: str) -> None:
        with socket.create_server(("127.0.0.1", 0)) as probe:
            port = str(probe.getsockname()[1])
        config = json.dumps({**dict(MODEL.values()), "tie_word_embeddings": False})
        command = [str(HERE.parent / "build/venv/bin/python"), "-W", "ignore"]
        command += [str(HERE / "peers/pytorch/parallel.py"), way, config]
        command += [str(MICROBATCHES), str(LENGTH)]
        place = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": port, "GLOO_SOCKET_IFNAME": "lo"}
        self.ranks = []
        for rank in range(2):
            env = {**os.environ, **place, "RANK": str(rank), "WORLD_SIZE": "2"}
            pipe = subprocess.PIPE
            self.ranks.append(
                subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True, env=env)
            )
            stack.callback(self.ranks[-1].kill)
        self.peak_bytes = 0
        self.turn()

    def turn(self) -> float:
        for rank in self.ranks:
            print(file=rank.stdin, flush=True)
        answers = [rank.stdout.readline().split() for rank in self.ranks if rank.stdout]
        if not all(answers):
            sys.exit("the peer failed; see its error above")
        self.peak_bytes = max(int(peak) for _, peak in answers)
        return max(float(seconds) for seconds, _ in answers)


def peak_bytes_of(run: Any) -> int:
    peaks = []
    for pid, name in run.processes().items():
        status = pathlib.Path(f"/proc/{pid}/status").read_text()
        if name == "teson-worker":
            peaks.append(1024 * int(status.partition("VmHWM:")[2].split()[0]))
    return max(peaks)


def compare(way: str, rounds: int) -> Iterator[dict[str, Any]]:
    with contextlib.ExitStack() as stack:
        folder = pathlib.Path(tempfile.mkdtemp(prefix="teson-bench-"))
        stack.callback(shutil.rmtree, folder, ignore_errors=True)
        case = Case(folder)
        stack.callback(case.end)
        (folder / "job.toml").write_text(JOB)
        peer = Peer(stack, way)
        own = OwnRun(stack, case, folder / "job.toml", [f"cluster.{way}_parallel=2"])
        seconds = take_turns(way, {"teson": own.turn, "peer": peer.turn}, rounds)
        ratios = [theirs / ours for ours, theirs in zip(seconds["teson"], seconds["peer"])]
        speeds = {
            side: MICROBATCHES * LENGTH / statistics.median(seconds[side]) for side in seconds
        }
        peak = peak_bytes_of(own.run)
        for figure, unit, ours, theirs, spread in (
            ("tokens_per_s", "tokens/s", speeds["teson"], speeds["peer"], ratios),
            ("peak_memory", "MB", peak / 1e6, peer.peak_bytes / 1e6, [peak / peer.peak_bytes]),
        ):
            yield {
                "name": f"parallel.{way}.{figure}",
                "value": ours,
                "unit": unit,
                "peer": PEERS[way],
                "peer_value": theirs,
                "ratio": statistics.median(spread),
                "ratio_min": min(spread),
                "ratio_max": max(spread),
                "cpu": cpu_name(),
            }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--quick", action="store_true", help="three rounds instead of nine")
    parser.add_argument("--ways", nargs="+", choices=PEERS, default=list(PEERS))
    asked = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))  # leave nothing frozen
    for way in asked.ways:
        for line in compare(way, 3 if asked.quick else 9):
            print(json.dumps(line) if asked.json else text_of(line), flush=True)


if __name__ == "__main__":
    main()
