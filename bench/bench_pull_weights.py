"""Measures `pull_weights` for SmolLM2-135M in bf16, which AdamW trains at a rate of 1e-6.

Prints a JSON line for each figure. A pull of the changes is timed beside a pull of the whole model,
both on loopback. The learner keeps its weights in fp32, and sees 16 tokens in each update.
"""

from __future__ import annotations

import json
import os
import pathlib
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator
from typing import Any
from unittest import mock

sys.path.append(str(pathlib.Path(__file__).resolve().parent.parent / "build/release/python"))
import torch
import transformers

import teson
from teson.actor import Actor, endpoint, this_host
from teson.replicated import pull_weights
from teson.replicated.weights.connection import Connection

MODEL = "HuggingFaceTB/SmolLM2-135M"
UPDATES, WHOLE_PULLS = (5, 1) if "--quick" in sys.argv else (50, 5)
OPTIONS = ["--set=train.device=cpu", "--set=cluster.heartbeat_ms=1000"]
Figure = tuple[str, float, str]  # name, value and unit


def load(dtype: torch.dtype) -> Any:
    return transformers.AutoModelForCausalLM.from_pretrained(MODEL, dtype=dtype)


class Learner(Actor):
    def __init__(self) -> None:
        self.job = teson.join()
        self.policy = load(torch.float32)
        self.optimizer = torch.optim.AdamW(self.policy.parameters(), lr=1e-6, fused=True)

    @endpoint
    def update(self, tokens: torch.Tensor) -> None:
        self.job.accumulate(lambda x: self.policy(x, labels=x).loss.backward(), [tokens])
        self.optimizer.step()
        self.optimizer.zero_grad()


def timed_pull(learner: Any, model: torch.nn.Module) -> tuple[float, int]:
    """Returns the seconds, and the bytes that have arrived."""
    sizes = []
    receive = Connection.receive_memory

    def counting(connection: Connection, memory: memoryview) -> None:
        sizes.append(len(memory))
        receive(connection, memory)

    with mock.patch.object(Connection, "receive_memory", counting):
        began = time.perf_counter()
        pull_weights(learner, "policy", into=model)
        return time.perf_counter() - began, sum(sizes)


def figures(folder: str) -> Iterator[Figure]:
    os.environ.update(TESON_ACTOR_DIR=f"{folder}/actors")
    learner: Any = this_host().spawn_replicated(
        "learner", Learner, run_dir=f"{folder}/learner", options=OPTIONS
    )
    model = load(torch.bfloat16)
    model_bytes = sum(each.nbytes for each in model.parameters())
    timed_pull(learner, model)
    torch.manual_seed(0)
    pulls = []
    for _ in range(UPDATES):
        learner.update.call_one(torch.randint(model.config.vocab_size, (1, 16))).get()
        pulls.append(timed_pull(learner, model))
    wholes = []
    for _ in range(WHOLE_PULLS):
        expected = [each.clone() for each in model.parameters()]
        for parameter in model.parameters():
            parameter.detach().zero_()
        wholes.append(timed_pull(learner, model)[0])
        assert all(map(torch.equal, model.parameters(), expected))
    learner.stop().get()

    seconds, sizes = zip(*pulls)
    yield "bytes.of_model.p50", statistics.median(sizes) / model_bytes, "ratio"
    yield "bytes.of_model.max", max(sizes) / model_bytes, "ratio"
    yield "changes.p50_ms", statistics.median(seconds) * 1e3, "ms"
    yield "whole.p50_ms", statistics.median(wholes) * 1e3, "ms"


def main() -> None:
    # Actors print to this program's stdout, where tools/bench expects only figures.
    results = os.fdopen(os.dup(sys.stdout.fileno()), "w")
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())
    with results, tempfile.TemporaryDirectory(prefix="teson-bench-") as folder:
        for name, value, unit in figures(folder):
            line = {"name": f"pull_weights.{name}", "value": value, "unit": unit}
            print(json.dumps(line), file=results, flush=True)


if __name__ == "__main__":
    main()
