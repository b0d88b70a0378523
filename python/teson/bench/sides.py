"""Runs each side of a benchmark in processes of its own. A side that fails raises RuntimeError."""

from __future__ import annotations

import json
import os
import pathlib
import random
import re
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from teson.program import PROGRAM

from .workload import SHAPE, TIMED_STEPS, WARM_STEPS, Workload, take_turn

_JOB = """
data = {vocabulary = 512, document_masking = false}
batch = {microbatches = 1}
train = {evaluate_batches = 0, generate_tokens = 0}
optimizer = {warmup_steps = 0}
cluster = {replicas = 1, share = "weights"}
checkpoint = {every = 0, interval = "off"}
"""
_POLL_SECONDS = 0.05
_LOOPBACK = {"GLOO_SOCKET_IFNAME": "lo", "NCCL_SOCKET_IFNAME": "lo"}  # unless the user names others


class Outcome(NamedTuple):
    step_s: float
    peak_bytes: int  # of the largest rank: tensors on a GPU, and else resident memory


def own_job(workload: Workload, folder: pathlib.Path, overrides: Sequence[str] = ()) -> list[str]:
    """Writes a job of `teson train` into `folder`, and returns the arguments that name it."""
    folder.mkdir(exist_ok=True)
    (folder / "job.toml").write_text(_JOB)
    # A number takes at least one token, so a step needs less than all of them.
    numbers = random.Random(0).choices(range(10_000), k=workload.ranks * workload.tokens + 20_000)
    (folder / "corpus.txt").write_text(" ".join(map(str, numbers)))
    settings = {f"model.{key}": value for key, value in zip(SHAPE, workload.shape)} | {
        "model.context": workload.length,
        "model.tied_head": "tied" in workload.features,
        "data.corpus": str(folder / "corpus.txt"),
        "batch.sequence_length": workload.length,
        "batch.sequences": workload.sequences,
        "batch.lanes": workload.ranks * workload.accumulation,
        "cluster.shards": workload.ranks,
        "train.device": "cuda" if workload.on_gpus else "cpu",
        "train.compute": "bf16" if workload.is_bf16 else "fp32",
        "train.threads": workload.threads,
        # A run on GPUs is ended early, since its last checkpoint could fill the disk.
        "train.steps": workload.steps * (1000 if workload.on_gpus else 1),
    }
    sets = [*(f"{key}={json.dumps(value)}" for key, value in settings.items()), *overrides]
    return [str(folder / "job.toml"), *(f"--set={text}" for text in sets)]


def train_own(workload: Workload, folder: pathlib.Path, overrides: Sequence[str] = ()) -> Outcome:
    """`teson train`"""
    metrics = folder / "metrics.jsonl"
    job = own_job(workload, folder.with_name(f"{folder.name}-job"), overrides)
    command = [str(PROGRAM), "--verbose", "train", *job, f"--run-dir={folder}"]
    if profiles := "profile" in workload.features:
        command.append(f"--profile-steps={WARM_STEPS + TIMED_STEPS + 1}-{workload.steps}")

    def is_done() -> bool:
        has_profile = not profiles or (folder / "profile.txt").exists()
        return workload.on_gpus and len(_lines(metrics)) > workload.steps and has_profile

    with take_turn(folder):
        _run(command, folder, is_done)
    if workload.on_gpus:
        logs = "".join(path.read_text(errors="replace") for path in folder.glob("logs/worker*"))
        peaks = list(map(int, re.findall(r"peak memory: (\d+)", logs)))
    else:
        peaks = json.loads((folder / "summary.json").read_text())["memory_peaks"]
    seconds = [line["seconds"] for line in _lines(metrics)[WARM_STEPS:]]
    return Outcome(statistics.median(seconds[:TIMED_STEPS]), max(peaks))


def train_peer(workload: Workload, folder: pathlib.Path) -> Outcome:
    """Compiled plain PyTorch"""
    return _time_script([sys.executable, "-m", "teson.bench.peer"], workload, folder)


def train_trainer(workload: Workload, folder: pathlib.Path, launcher: str) -> Outcome:
    """A Trainer under "python", "torchrun", "teson torchrun" or "teson launch".

    A Trainer has FSDP only on GPUs, so it uses replicas on CPUs."""
    ranks, run = workload.ranks, f"--run-dir={folder.with_name(f'{folder.name}-run')}"
    replicas = 1 if workload.on_gpus else ranks
    sets = [f"cluster.min_replicas={replicas}", f"train.threads={workload.threads}"]
    sets += [f"train.device={'cuda' if workload.on_gpus else 'cpu'}", "checkpoint.interval=off"]
    sets.append(f"model.python={sys.executable}")
    layout = [
        f"--torchrun-ranks={ranks}",
        f"--replicas={replicas}",
        f"--shards={ranks // replicas}",
    ]
    ddp = ["--standalone", "--local-addr=127.0.0.1", f"--nproc-per-node={ranks}"]
    commands = {
        "python": [sys.executable],
        "torchrun": [sys.executable, "-m", "torch.distributed.run", *ddp],
        "teson torchrun": [str(PROGRAM), "torchrun", run, *ddp],
        "teson launch": [str(PROGRAM), "launch", run, *layout, *(f"--set={x}" for x in sets)],
    }
    return _time_script([*commands[launcher], "-m", "teson.bench.trainer"], workload, folder)


def _time_script(command: list[str], workload: Workload, folder: pathlib.Path) -> Outcome:
    folder.mkdir()

    def ranks() -> list[list[Any]]:
        return list(map(_lines, folder.glob("rank-*.json")))

    def is_done() -> bool:
        return sum(len(steps) >= workload.steps for steps in ranks()) == workload.ranks

    # A package in a build folder is on this process's path only.
    path = [str(pathlib.Path(__file__).parents[2]), *filter(None, [os.getenv("PYTHONPATH")])]
    variables = {"OMP_NUM_THREADS": str(workload.threads), "PYTHONPATH": os.pathsep.join(path)}
    _run([*command, str(folder), json.dumps(workload)], folder, is_done, **variables)
    outcomes = []
    for steps in ranks():
        ends, peaks = zip(*steps[WARM_STEPS - 1 : WARM_STEPS + TIMED_STEPS])
        outcomes.append((statistics.median(b - a for a, b in zip(ends, ends[1:])), max(peaks)))
    return Outcome(*map(max, zip(*outcomes)))


def _lines(path: pathlib.Path) -> list[Any]:
    return list(map(json.loads, path.read_text().split("\n")[:-1])) if path.exists() else []


def _run(
    command: list[str], folder: pathlib.Path, is_done: Callable[[], bool], **variables: str
) -> None:
    """Runs a command until it ends or `is_done`. A last checkpoint or hash is not waited for."""
    log = folder.with_suffix(".log")
    environment = _LOOPBACK | dict(os.environ) | variables
    with (
        log.open("w") as output,
        subprocess.Popen(command, stdout=output, stderr=output, env=environment) as child,
    ):
        try:
            while child.poll() is None and not is_done():
                time.sleep(_POLL_SECONDS)
        finally:
            child.kill()
    if child.returncode and not is_done():
        raise RuntimeError(log.read_text()[-2000:])
