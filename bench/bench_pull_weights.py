"""Measures `pull_weights` for SmolLM2-135M in bf16, which AdamW trains at a rate of 1e-6.

Prints a JSON line for each figure. The learner keeps its weights in fp32, and sees 16 tokens in
each update. After each update, a generator on its host pulls over loopback, and then the program
pulls from another network namespace, over a link of 1 Gbit/s. Both also pull the whole model.
The namespaces need root. bench/peers/monarch/weights.py moves the same tensors with Monarch.
"""

from __future__ import annotations

import contextlib
import json
import os
import pathlib
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from typing import Any
from unittest import mock

sys.path.append(str(pathlib.Path(__file__).resolve().parent.parent / "build/release/python"))
sys.path.append(str(pathlib.Path(__file__).resolve().parent.parent / "tests/end_to_end"))
import torch
import transformers

import teson
from teson.actor import Actor, cluster_hosts, endpoint
from teson.replicated import pull_weights
from teson.replicated.weights.connection import Connection

ROOT = pathlib.Path(__file__).resolve().parent.parent
MODEL = "HuggingFaceTB/SmolLM2-135M"
UPDATES, WHOLE_PULLS = (3, 1) if "--quick" in sys.argv else (50, 3)
OPTIONS = ["--set=train.device=cpu", "--set=cluster.heartbeat_ms=1000"]
SLOW_UPDATE_SECONDS = 5.0
SKIPPED = 77
Figure = tuple[str, float, str]  # name, value and unit


def load(path: str, dtype: torch.dtype) -> Any:
    return transformers.AutoModelForCausalLM.from_pretrained(path, dtype=dtype)


class Learner(Actor):
    def __init__(self, path: str) -> None:
        self.job = teson.join()
        self.policy = load(path, torch.float32)
        self.optimizer = torch.optim.AdamW(self.policy.parameters(), lr=1e-6, fused=True)
        self.small = torch.nn.Linear(512, 512).requires_grad_(False)

    @endpoint
    def update(self, tokens: torch.Tensor) -> None:
        self.job.accumulate(lambda x: self.policy(x, labels=x).loss.backward(), [tokens])
        self.optimizer.step()
        self.optimizer.zero_grad()

    @endpoint
    def update_slowly(self) -> None:
        time.sleep(SLOW_UPDATE_SECONDS)
        self.small.weight += 1


class Puller:
    def __init__(self, learner: Any, path: str) -> None:
        self.learner = learner
        self.model = load(path, torch.bfloat16)

    def changes(self) -> tuple[float, float]:
        """Returns a pull's seconds, and the share of the model's bytes that has arrived."""
        sizes = []
        receive = Connection.receive_memory

        def counting(connection: Connection, memory: memoryview) -> None:
            sizes.append(len(memory))
            receive(connection, memory)

        with mock.patch.object(Connection, "receive_memory", counting):
            began = time.perf_counter()
            pull_weights(self.learner, "policy", into=self.model)
            seconds = time.perf_counter() - began
        return seconds, sum(sizes) / sum(each.nbytes for each in self.model.parameters())

    def whole(self) -> float:
        """Also checks that the changes have given the bits of a whole transfer."""
        expected = [each.clone() for each in self.model.parameters()]
        for parameter in self.model.parameters():
            parameter.detach().zero_()
        seconds, _ = self.changes()
        assert all(map(torch.equal, self.model.parameters(), expected))
        return seconds


class Generator(Actor):
    def __init__(self, learner: Any, path: str) -> None:
        self.puller = Puller(learner, path)

    @endpoint
    def changes(self) -> tuple[float, float]:
        return self.puller.changes()

    @endpoint
    def whole(self) -> float:
        return self.puller.whole()


def timed_update(learner: Any) -> float:
    began = time.perf_counter()
    learner.update.call_one(torch.randint(49152, (1, 16))).get()
    return time.perf_counter() - began


def pulls_during_an_update(learner: Any) -> list[float]:
    model = torch.nn.Linear(512, 512)
    version = pull_weights(learner, "small", into=model)
    update = learner.update_slowly.call_one()
    times = []
    for _ in range(8):
        time.sleep(SLOW_UPDATE_SECONDS / 20)
        model.weight.detach().zero_()
        began = time.perf_counter()
        assert pull_weights(learner, "small", into=model) == version
        times.append(time.perf_counter() - began)
    update.get()
    return times


def milliseconds(name: str, seconds: list[float]) -> Figure:
    return f"{name}.p50_ms", statistics.median(seconds) * 1e3, "ms"


def figures(folder: str, path: str) -> Iterator[Figure]:
    hosts = cluster_hosts()
    learner: Any = hosts.spawn_replicated(
        "learner", Learner, path, run_dir=f"{folder}/learner", options=OPTIONS
    )
    near: Any = hosts.spawn_procs(name="near").spawn("near", Generator, learner, path)
    far = Puller(learner, path)
    torch.manual_seed(0)
    alone = [timed_update(learner) for _ in range(1 + WHOLE_PULLS)][1:]
    near.changes.call_one().get()
    far.changes()
    rounds = [
        (timed_update(learner), near.changes.call_one().get(), far.changes())
        for _ in range(UPDATES)
    ]
    updates, near_pulls, far_pulls = map(list, zip(*rounds))
    shares = [share for _, share in far_pulls]
    yield "bytes.of_model.p50", statistics.median(shares), "ratio"
    yield "bytes.of_model.max", max(shares), "ratio"
    yield milliseconds("update.without_pulls", alone)
    yield milliseconds("update.with_pulls", updates)
    yield milliseconds("loopback.changes", [seconds for seconds, _ in near_pulls])
    yield milliseconds("loopback.whole", [near.whole.call_one().get() for _ in range(WHOLE_PULLS)])
    yield milliseconds("1gbit.changes", [seconds for seconds, _ in far_pulls])
    yield milliseconds("1gbit.whole", [far.whole() for _ in range(WHOLE_PULLS)])
    yield "during_update.max_ms", max(pulls_during_an_update(learner)) * 1e3, "ms"
    learner.stop().get()


def program(folder: str, path: str) -> None:
    """Runs under `teson run`, in the namespace `login`."""
    with open(f"{folder}/figures", "w") as results:
        for name, value, unit in figures(folder, path):
            line = {"name": f"pull_weights.{name}", "value": value, "unit": unit}
            print(json.dumps(line), file=results, flush=True)


def main() -> None:
    from harness import Skip  # type: ignore[import-not-found]
    from huggingface_hub import snapshot_download
    from namespaces import Cluster

    path = snapshot_download(MODEL, allow_patterns=["config.json", "model.safetensors"])
    with contextlib.ExitStack() as stack:
        folder = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="teson-")))
        try:
            cluster = stack.enter_context(Cluster(1, folder))
        except Skip as reason:
            print(reason, file=sys.stderr)
            sys.exit(SKIPPED)
        cluster.limit("1gbit")
        variables = {"TESON_SSH": str(cluster.ssh), "TESON_ACTOR_DIR": f"{folder}/actors"}
        command = [*cluster.on("login"), ROOT / "build/release/bin/teson", "run", "--hosts=n1"]
        command += ["--interface=line", __file__, "program", folder, path, *sys.argv[1:]]
        # Actors print to the program's stdout, where tools/bench expects only figures.
        subprocess.run(command, env=os.environ | variables, stdout=sys.stderr, check=True)
        print((folder / "figures").read_text(), end="")


if __name__ == "__main__":
    if sys.argv[1:2] == ["program"]:
        program(*sys.argv[2:4])
    else:
        main()
