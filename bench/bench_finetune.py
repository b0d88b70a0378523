#!/usr/bin/env python3
"""Fine-tunes a chat model from the command to the saved model, beside TRL's SFTTrainer.

Both sides make the same number of passes over the same conversations, with the same optimizer. The
part `loading` times steps whose samples take as long to load as to train on.
"""

# The harness has no type annotations.
# mypy: allow-untyped-calls
from __future__ import annotations

import argparse
import json
import os
import pathlib
import shutil
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator
from typing import Any

from bench_fsdp import HERE, OWN, figure, report

# isort: split
from harness import TESON  # type: ignore[import-not-found]
from launching import PYTHON

SCRIPT, PEER = HERE / "peers/pytorch/sft_script.py", "trl"
CONVERSATIONS = HERE.parent / "examples/data/lighthouse_keeper.jsonl"
HELD_OUT = 15  # the others pack into ten rows, so both sides take the same number of steps
JOBS = {"full": {"rank": 0, "learning_rate": 1e-4}, "lora": {"rank": 16, "learning_rate": 1e-3}}
# The optimizer is the Trainer's default, and both sides are one process with two threads.
SFT = """
data = {{corpus = "{train}", validation = "{validation}", assistant_only_loss = false}}
batch = {{lanes = {sequences}, sequences = 1, sequence_length = {length}}}
optimizer = {{learning_rate={learning_rate}, schedule="linear", beta2=0.999, weight_decay=0}}
cluster.replicas = 1
checkpoint.interval = "off"
[train]
init_from = "{model}"
epochs = {epochs}
seed = {seed}
evaluate_batches = 0
compute = "fp32"
threads = 2
"""
LOADING = """
model = {module = "loading.py:net", loss = "torch.nn.functional:mse_loss", python = "%s"}
data.dataset = "loading.py:Samples"
batch = {lanes = 1, sequences = 256}
train = {steps = 240, threads = 1}
cluster.replicas = 1
"""
LOADING_MODULE = """
import os, time, torch
def net():
    return torch.nn.Sequential(*(torch.nn.Linear(1024, 1024) for _ in range(6)))
class Samples(torch.utils.data.Dataset):
    def __len__(self):
        return 1 << 20
    def __getitems__(self, indices):
        end = time.thread_time() + float(os.environ["LOADING_SECONDS"])
        while time.thread_time() < end:
            pass
        return [(x, -x) for x in torch.randn(len(indices), 1024)]
"""


class Bench:
    def __init__(self, case: Any, asked: argparse.Namespace, _: object) -> None:
        self.case, self.asked = case, asked
        lines = CONVERSATIONS.read_text().splitlines()
        turns = [json.loads(line)["messages"] for line in lines]
        records = [json.dumps({"prompt": t[:-1], "completion": t[-1:]}) + "\n" for t in turns]
        self._job = {"model": asked.model, "epochs": asked.epochs, "length": 512, "sequences": 2}
        for split, part in (("train", records[HELD_OUT:]), ("validation", records[:HELD_OUT])):
            self._job[split] = str(case.folder / f"{split}.jsonl")
            pathlib.Path(self._job[split]).write_text("".join(part))

    def _run(self, *command: Any) -> int:
        """Returns the peak memory of its largest process."""
        log = self.case.folder / "output"
        with log.open("w") as output:
            process = subprocess.Popen(command, stdout=output, stderr=output, cwd=self.case.folder)
        _, status, usage = os.wait4(process.pid, 0)
        if status != 0:
            sys.exit(f"{command[:3]} failed:\n{log.read_text()[-3000:]}")
        return 1024 * usage.ru_maxrss

    def turn(self, side: str, name: str, seed: int) -> dict[str, float]:
        job, folder = self._job | JOBS[name] | {"seed": seed}, self.case.folder
        for stale in ("run", "saved", ".cache"):
            shutil.rmtree(folder / stale, ignore_errors=True)
        lora = f"[lora]\nrank = {job['rank']}" if job["rank"] else ""
        (folder / "sft.toml").write_text(SFT.format(**job) + lora)
        began = time.monotonic()
        if side == OWN:
            peak = self._run(TESON, "train", "sft.toml", "--run-dir", "run")
            self._run(TESON, "export", "run", "saved")
        else:
            peak = self._run(PYTHON, SCRIPT, "train", json.dumps(job), "saved")
        seconds = time.monotonic() - began
        judge = [PYTHON, SCRIPT, "loss", json.dumps(job), folder / "saved"]
        said = subprocess.run(judge, capture_output=True, check=True).stdout
        return {"seconds": seconds, "peak_bytes": peak, "validation_loss": float(said.split()[-1])}

    def step_seconds(self, loading_seconds: float) -> float:
        """The mean of the last hundred steps."""
        config = self.case.folder / "loading.toml"
        config.write_text(LOADING % PYTHON)
        config.with_suffix(".py").write_text(LOADING_MODULE)
        options = {"config": config, "env": {"LOADING_SECONDS": str(loading_seconds)}}
        name = f"loading-{len(self.case.runs)}"
        run = self.case.train(name, seconds=900, **options)
        seconds = [line["seconds"] for line in run.lines("metrics.jsonl")]
        return float(statistics.mean(seconds[-100:]))


def figures(bench: Bench) -> Iterator[dict[str, Any]]:
    for name in (part for part in bench.asked.parts if part in JOBS):
        found: dict[str, list[dict[str, float]]] = {OWN: [], PEER: []}
        for number in range(bench.asked.rounds):
            for side in (OWN, PEER) if number % 2 else (PEER, OWN):
                found[side].append(bench.turn(side, name, seed=number + 1))
                print(f"{name}, {side}: {found[side][-1]}", file=sys.stderr, flush=True)
        for key, unit in (("seconds", "s"), ("peak_bytes", "bytes"), ("validation_loss", "")):
            yield figure(f"{name}.{key}", unit, found, key, PEER, group="finetune")
    if "loading" in bench.asked.parts:
        ratios = []
        for _ in range(bench.asked.rounds):
            free = bench.step_seconds(0)
            ratios.append(bench.step_seconds(free) / free)
            print(f"loading: {free:.4f} s a step, × {ratios[-1]:.3f}", file=sys.stderr, flush=True)
        line = {"name": "finetune.loading.slowdown", "value": statistics.median(ratios), "unit": ""}
        yield line | {"range": [min(ratios), max(ratios)]}


def parse_arguments() -> argparse.Namespace:
    parts = [*JOBS, "loading"]
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--quick", action="store_true", help="one round")
    parser.add_argument("--parts", nargs="+", choices=parts, default=parts)
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--epochs", type=int, default=2)
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    asked = parser.parse_args()
    if asked.quick:
        asked.rounds = 1
    return asked


if __name__ == "__main__":
    report(parse_arguments(), Bench, figures, needs_peers=False)
