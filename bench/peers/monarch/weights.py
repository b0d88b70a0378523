"""Moves SmolLM2-135M in bf16 with Monarch, between the places of bench/bench_pull_weights.py.

Monarch has no transfer of changes, so both of Tesón's figures get the time of a whole one. That is
the faster of two ways: a message, and reads of RDMABuffers, which fall back to TCP.
"""

# Monarch is not installed where the types are checked.
# mypy: allow-subclassing-any, allow-untyped-decorators
from __future__ import annotations

import json
import pathlib
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from typing import Any

import monarch.actor as api
import torch
from monarch.rdma import RDMABuffer
from safetensors.torch import load_file

sys.path.append(str(pathlib.Path(__file__).resolve().parents[3] / "tests/end_to_end"))

MODEL = "HuggingFaceTB/SmolLM2-135M"
PULLS = 1 if "--quick" in sys.argv else 3
# These addresses exist only in the benchmark's own network namespaces.
LOGIN, NEAR, FAR = "tcp://10.97.54.1:26000", "tcp://10.97.54.2:26001", "tcp://10.97.54.1:26002"


class Weights(api.Actor):
    def __init__(self, path: str) -> None:
        tensors = load_file(f"{path}/model.safetensors").values()
        self.tensors = [each.bfloat16().flatten().view(torch.uint8).clone() for each in tensors]

    @api.endpoint
    def get(self) -> list[torch.Tensor]:
        return self.tensors

    @api.endpoint
    def lend(self) -> list[RDMABuffer]:
        return [RDMABuffer(each) for each in self.tensors]

    @api.endpoint
    def time_pulls(self, learner: Any) -> float:
        buffers = learner.lend.call_one().get()

        def by_message() -> None:
            for own, sent in zip(self.tensors, learner.get.call_one().get()):
                own.copy_(sent)

        def by_buffers() -> None:
            for read in [x.read_into(own, timeout=60) for own, x in zip(self.tensors, buffers)]:
                read.get()

        ways = by_message, by_buffers
        return min(statistics.median(self._time(way) for _ in range(PULLS)) for way in ways)

    def _time(self, pull: Callable[[], None]) -> float:
        expected = [each.clone() for each in self.tensors]
        for each in self.tensors:
            each.zero_()
        began = time.perf_counter()
        pull()
        seconds = time.perf_counter() - began
        assert all(map(torch.equal, self.tensors, expected))
        return seconds


def program(figures: str, path: str) -> None:
    api.enable_transport(LOGIN)
    hosts = api.attach_to_workers(ca="trust_all_connections", workers=[NEAR, FAR])
    learner = hosts.slice(hosts=0).spawn_procs().spawn("learner", Weights, path)
    with open(figures, "w") as results:
        for number, link in enumerate(["loopback", "1gbit"]):
            generator = hosts.slice(hosts=number).spawn_procs().spawn(f"on_{link}", Weights, path)
            value = generator.time_pulls.call_one(learner).get() * 1e3
            for kind in "changes", "whole":
                line = {"name": f"pull_weights.{link}.{kind}.p50_ms", "value": value, "unit": "ms"}
                print(json.dumps(line), file=results, flush=True)


def main() -> None:
    from huggingface_hub import snapshot_download
    from namespaces import Cluster

    path = snapshot_download(MODEL, allow_patterns=["model.safetensors"])
    with tempfile.TemporaryDirectory() as folder, Cluster(1, pathlib.Path(folder)) as cluster:
        cluster.limit("1gbit")

        def start(host: str, *words: str) -> subprocess.Popen[bytes]:
            command = [*cluster.on(host), sys.executable, __file__, *words]
            return subprocess.Popen(command, stdout=sys.stderr)

        workers = start("n1", "worker", NEAR), start("login", "worker", FAR)
        try:
            status = start("login", "program", f"{folder}/figures", path, *sys.argv[1:]).wait(600)
        finally:
            for host in "n1", "login":
                cluster.kill(host)
            for worker in workers:
                worker.wait()
        if status:
            sys.exit(status)
        print(pathlib.Path(folder, "figures").read_text(), end="")


if __name__ == "__main__":
    if sys.argv[1:2] == ["worker"]:
        api.run_worker_loop_forever(ca="trust_all_connections", address=sys.argv[2])
    elif sys.argv[1:2] == ["program"]:
        program(*sys.argv[2:4])
    else:
        main()
