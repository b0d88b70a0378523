#!/usr/bin/env python3
"""Trains a model of SmolLM2-135M's shape on two cores, beside transformers and torch.compile.

The jobs `distilgpt2` and `lora` fine-tune models from the Hugging Face Hub instead.

All sides stay alive and take turns of one step. Between its turns, a run of `teson train` is frozen
with SIGSTOP. A turn lasts from one committed step to the next, so it includes data loading, the
all-reduce, the vote and the update.
"""

# The harness has no type annotations.
# mypy: allow-untyped-calls

from __future__ import annotations

import argparse
import contextlib
import dataclasses
import functools
import json
import pathlib
import platform
import re
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from typing import Any

HERE = pathlib.Path(__file__).resolve().parent
sys.path.append(str(HERE.parent / "tests/end_to_end"))
from harness import TESON, Case  # type: ignore[import-not-found]  # noqa: E402

CORES = SEQUENCES = 2
HIDDEN, HEADS, KV_HEADS, FEED_FORWARD = 576, 9, 3, 1536
PEERS = ["compile", "eager"]
LAYOUTS = {
    "workers": ["cluster.replicas=2", "train.threads=1", "batch.lanes=2", "batch.sequences=1"],
    "threads": ["cluster.replicas=1", "train.threads=2", "batch.lanes=1", "batch.sequences=2"],
}
# A peer that is this much slower than another in each of the first rounds takes no more turns.
TRIAL_ROUNDS, BEHIND = 2, 1.05
BUILT_IN = """
[model]
hidden = {hidden}
heads = {heads}
kv_heads = {kv_heads}
feed_forward = {feed_forward}
layers = {job.layers}
vocabulary = {job.vocabulary}
context = {job.length}
tied_head = true
"""
JOB = """
[batch]
sequence_length = {job.length}
[train]
device = "cpu"
steps = 10000
evaluate_batches = 0
[optimizer]
learning_rate = 1e-4
[cluster]
heartbeat_ms = 60000 # so that a frozen worker is not taken for dead
[checkpoint]
interval = "off"
"""


@dataclasses.dataclass(frozen=True)
class Job:
    length: int
    memory: float  # bytes that both layouts and the peer need at once
    layers: int = 0
    vocabulary: int = 0
    pretrained: str = ""
    lora_rank: int = 0

    def toml(self) -> str:
        text = JOB.format(job=self)
        if not self.pretrained:
            shape = {"hidden": HIDDEN, "heads": HEADS, "kv_heads": KV_HEADS}
            return text + BUILT_IN.format(job=self, feed_forward=FEED_FORWARD, **shape)
        text = text.replace("[train]", f'[train]\ninit_from = "{self.pretrained}"')
        return text + (f"[lora]\nrank = {self.lora_rank}" if self.lora_rank else "")


JOBS = {
    "1024": Job(layers=30, vocabulary=49152, length=1024, memory=19e9),
    "4096": Job(layers=5, vocabulary=8192, length=4096, memory=8e9),
    "distilgpt2": Job(pretrained="distilbert/distilgpt2", length=512, memory=10e9),
    "lora": Job(
        pretrained="HuggingFaceTB/SmolLM2-135M-Instruct", lora_rank=16, length=512, memory=10e9
    ),
    "tiny": Job(layers=1, vocabulary=1024, length=256, memory=0),  # tries the benchmark itself
}


def tell(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def field_of(path: str, name: str) -> str:
    found = re.search(rf"^{name}\s*: *(.*)$", pathlib.Path(path).read_text(), re.MULTILINE)
    return found[1] if found else ""


def cpu_features() -> list[str]:
    flags = field_of("/proc/cpuinfo", "flags").split()
    return [flag for flag in ("avx2", "avx512f", "avx512_bf16", "amx_bf16") if flag in flags]


def cpu_name() -> str:
    name = field_of("/proc/cpuinfo", "model name") or platform.machine()
    return f"{name} ({', '.join(cpu_features())})"


class OwnRun:
    """A run that has made its first step, and is frozen between turns."""

    def __init__(
        self,
        stack: contextlib.ExitStack,
        case: Any,
        config: pathlib.Path,
        sets: list[str],
        **launch: Any,
    ) -> None:
        name = f"run-{len(case.runs):03}"  # processes are found by it, so none may begin another
        self.run = case.start(name, config, sets, **launch)
        stack.callback(self.run.signal_all, signal.SIGKILL)
        self.metrics = self.run.folder / "metrics.jsonl"
        self.steps = 0
        self.turn()

    def turn(self, steps: int = 1) -> float:
        """Returns the seconds for which it ran, per committed step."""
        self.run.signal_all(signal.SIGCONT)
        began, before = time.monotonic(), self.steps
        while self.steps < before + steps:
            if self.run.process.poll() is not None:
                sys.exit(f"teson train failed:\n{self.run.text()[-3000:]}")
            time.sleep(0.005)
            self.steps = self.metrics.read_bytes().count(b"\n") if self.metrics.exists() else 0
        self.run.signal_all(signal.SIGSTOP)
        return (time.monotonic() - began) / (self.steps - before)


def parameters_of(config: pathlib.Path) -> int:
    plan = subprocess.run([TESON, "plan", config, "--json"], stdout=subprocess.PIPE, check=True)
    return int(json.loads(plan.stdout)["parameters"])


@contextlib.contextmanager
def started_peer(job: Job, dtype: str) -> Iterator[tuple[int, Callable[[str], float]]]:
    """Yields its number of parameters, and a function that times one step in a given way."""
    config: dict[str, object] = {
        "hidden_size": HIDDEN,
        "num_attention_heads": HEADS,
        "num_key_value_heads": KV_HEADS,
        "intermediate_size": FEED_FORWARD,
        "num_hidden_layers": job.layers,
        "vocab_size": job.vocabulary,
        "max_position_embeddings": job.length,
        "tie_word_embeddings": True,
        "use_cache": False,
    }
    if job.pretrained:
        config = {"pretrained": job.pretrained, "lora_rank": job.lora_rank}
    command = [HERE.parent / "build/venv/bin/python", "-W", "ignore"]
    command += [HERE / "peers/pytorch/smollm.py", json.dumps(config), dtype]
    command += [str(number) for number in (CORES, SEQUENCES, job.length)]
    pipe = subprocess.PIPE
    with subprocess.Popen(list(map(str, command)), stdin=pipe, stdout=pipe, text=True) as process:

        def answer() -> str:
            assert process.stdout
            return process.stdout.readline() or sys.exit("the peer failed; see its error above")

        def turn(way: str) -> float:
            print(way, file=process.stdin, flush=True)
            return float(answer())

        try:
            yield int(answer()), turn
        finally:
            process.kill()


def take_turns(
    name: str, sides: dict[str, Callable[[], float]], rounds: int
) -> dict[str, list[float]]:
    """Returns the seconds of each side's steps. Each round begins with another side."""
    seconds: dict[str, list[float]] = {side: [] for side in sides}
    for number in range(rounds):
        order = list(seconds)
        first = number % len(order)
        for side in order[first:] + order[:first]:
            seconds[side].append(sides[side]())
        steps = ", ".join(f"{side} {times[-1]:.2f} s" for side, times in seconds.items())
        tell(f"{name}: round {number + 1} of {rounds}: {steps}")
        if number + 1 == TRIAL_ROUNDS:
            peers = {side: seconds[side] for side in seconds if side in PEERS}
            for side, times in peers.items():
                if any(min(times) > BEHIND * max(other) for other in peers.values()):
                    del seconds[side]
    return seconds


def figures(name: str, job: Job, seconds: dict[str, list[float]]) -> Iterator[dict[str, Any]]:
    def tokens_per_s(side: str) -> float:
        return SEQUENCES * job.length / statistics.median(seconds[side])

    best = max((side for side in seconds if side in PEERS), key=tokens_per_s)
    for layout in (side for side in seconds if side in LAYOUTS):
        for figure, side in (("tokens_per_s", best), ("to_limit", "limit")):
            ratios = [theirs / ours for ours, theirs in zip(seconds[layout], seconds[side])]
            yield {
                "name": f"{name}.{layout}.{figure}",
                "value": tokens_per_s(layout),
                "unit": "tokens/s",
                "peer": f"pytorch {side}",
                "peer_value": tokens_per_s(side),
                "ratio": statistics.median(ratios),
                "ratio_min": min(ratios),
                "ratio_max": max(ratios),
                "rounds": len(ratios),
                "cpu": cpu_name(),
            }


def compare(
    job_name: str, dtype: str, layouts: list[str], asked: argparse.Namespace
) -> Iterator[dict[str, Any]]:
    job, name = JOBS[job_name], f"smollm.{job_name}.{dtype}"
    with contextlib.ExitStack() as stack:
        folder = pathlib.Path(tempfile.mkdtemp(prefix="teson-bench-"))
        stack.callback(shutil.rmtree, folder, ignore_errors=True)
        case = Case(folder)
        stack.callback(case.end)
        config = folder / "job.toml"
        config.write_text(job.toml())
        parameters, peer_turn = stack.enter_context(started_peer(job, dtype))
        if not job.pretrained and parameters_of(config) != parameters:
            sys.exit(f"Tesón trains {parameters_of(config)} parameters, but the peer {parameters}")
        sides: dict[str, Callable[[], float]] = {}
        for layout in layouts:
            tell(f"{name}: starting Tesón with two {layout}")
            run = OwnRun(stack, case, config, [*LAYOUTS[layout], f"train.compute={dtype}"])
            sides[layout] = run.turn
        for way in [*asked.peers, "limit"]:
            tell(f"{name}: warming up {way}")
            sides[way] = functools.partial(peer_turn, way)
            sides[way]()
        yield from figures(name, job, take_turns(name, sides, asked.rounds))


def parse_arguments() -> argparse.Namespace:
    dtypes = ["fp32", "bf16"] if {"avx512_bf16", "amx_bf16"} & set(cpu_features()) else ["fp32"]
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--quick", action="store_true", help="two rounds of 4096 in fp32")
    parser.add_argument("--jobs", nargs="+", choices=JOBS, default=["1024", "4096"])
    parser.add_argument("--dtypes", nargs="+", choices=["fp32", "bf16"], default=dtypes)
    parser.add_argument("--layouts", nargs="+", choices=LAYOUTS, default=list(LAYOUTS))
    parser.add_argument("--peers", nargs="+", choices=PEERS, default=PEERS)
    parser.add_argument("--rounds", type=int, default=9)
    asked = parser.parse_args()
    if asked.rounds < 1:
        parser.error("--rounds must be at least 1")
    if asked.quick:
        asked.jobs, asked.dtypes, asked.rounds = ["4096"], ["fp32"], 2
    return asked


def text_of(line: dict[str, Any]) -> str:
    return (
        "{name}: {value:.1f} {unit}, {peer} {peer_value:.1f} "
        "(ratio {ratio:.3f}, from {ratio_min:.3f} to {ratio_max:.3f})"
    ).format(**line)


def main() -> None:
    asked = parse_arguments()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))  # leave nothing frozen
    tell(f"CPU: {cpu_name()}")
    for dtype in asked.dtypes:
        for job in asked.jobs:
            available = 1024 * int(field_of("/proc/meminfo", "MemAvailable").split()[0])
            fit_together = available >= JOBS[job].memory
            for layouts in [asked.layouts] if fit_together else [[one] for one in asked.layouts]:
                for line in compare(job, dtype, layouts, asked):
                    print(json.dumps(line) if asked.json else text_of(line), flush=True)


if __name__ == "__main__":
    main()
