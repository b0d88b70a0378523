#!/usr/bin/env python3
"""Measures costs of failures: a snapshot's stall, a spare's first step, and the launcher's waits.

For `snapshot`, this process is one of many ranks, and the others are torch's fake process group.
It holds 216 tiny shards, as many as with Llama 3 405B in 16 pipeline stages with AdamW.

For `copy`, this process saves 1 GB in 216 tensors into /dev/shm: with `torch.save`, as a Trainer's
rank does, and as shards, as torchtitan's does.

For `spare`, `teson torchrun` runs a compiled model on one rank. Each attempt has an empty temporary
folder, and so no compile cache. The first is killed, and the second stands for a spare. The
cost that Tesón prints for that restart is compared with the script's own clock.

For `teardown`, one rank raises and then hangs at exit, while the other sleeps in a handler of
SIGTERM. torchrun is given a kill instead, since it would wait for that rank for ever.
"""

# mypy: allow-untyped-calls
from __future__ import annotations

import argparse
import os
import re
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from bench_fsdp import HERE, report

# isort: split
from harness import TESON  # type: ignore[import-not-found]
from interpreter import PACKAGE  # type: ignore[import-not-found]
from launching import ENVIRONMENT, PYTHON

STAGES = 16
SHARDS = 216
OURS = [TESON, "torchrun", "--run-dir=run", "--set=cluster.heartbeat_ms=1000"]
TORCHRUN = [PYTHON, "-m", "torch.distributed.run"]


def snapshot(folder: Path) -> Iterator[dict[str, Any]]:
    sys.path.insert(0, str(PACKAGE))
    import torch
    import torch.distributed as dist
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.tensor import DTensor, Replicate, Shard
    from torch.testing._internal.distributed.fake_pg import FakeStore

    from teson.torchrun.snapshots import shards

    for ranks in (512, 4096, 16384):
        dist.init_process_group("fake", store=FakeStore(), rank=7, world_size=ranks)
        names = ("stage", "replica", "shard")
        for replicas in (1, 4):
            shape = (STAGES, replicas, ranks // STAGES // replicas)
            mesh = init_device_mesh("cpu", shape, mesh_dim_names=names)[names[1:]]
            state = {
                f"layers.{n}": DTensor.from_local(torch.ones(16, 16), mesh, [Replicate(), Shard(0)])
                for n in range(SHARDS)
            }
            seconds = []
            for turn in range(5):
                began = time.process_time()
                shards.save(state, folder / f"{ranks}-{replicas}-{turn}")
                seconds.append(time.process_time() - began)
            name = f"restarts.snapshot_stall.{ranks}_ranks.{replicas}_replicas"
            yield {"name": name, "value": statistics.median(seconds), "unit": "CPU s"}
        dist.destroy_process_group()


def copy(_: Path) -> Iterator[dict[str, Any]]:
    sys.path.insert(0, str(PACKAGE))
    import torch
    import torch.distributed as dist
    from torch.testing._internal.distributed.fake_pg import FakeStore

    from teson.torchrun.snapshots import files, shards

    dist.init_process_group("fake", store=FakeStore(), rank=0, world_size=1)
    state = {f"layers.{n}": torch.randn(10**9 // 4 // SHARDS) for n in range(SHARDS)}
    writers: dict[str, Callable[[Any, Path], object]] = {"torch": torch.save, "shards": shards.save}
    for name, save in writers.items():
        seconds = []
        for _turn in range(5):
            with tempfile.TemporaryDirectory(dir=files.MEMORY) as folder:
                began = time.process_time()
                save(state, Path(folder, "saved"))
                seconds.append(time.process_time() - began)
        value = statistics.median(seconds)
        yield {"name": f"restarts.snapshot_copy.{name}", "value": value, "unit": "CPU s/GB"}
    dist.destroy_process_group()


def run(folder: Path, launcher: list[Any], *command: Any, **variables: str) -> str:
    env = os.environ | ENVIRONMENT | {"TESON_PYTHON": str(PYTHON)} | variables
    words = [*launcher, "--standalone", "--local-addr=127.0.0.1", *command]
    done = subprocess.run(words, cwd=folder, env=env, capture_output=True, text=True)
    if done.returncode:
        sys.exit(done.stdout + done.stderr)
    return done.stdout + done.stderr


def spare(folder: Path) -> Iterator[dict[str, Any]]:
    script = HERE / "peers/pytorch/compiled_loop.py"
    ours = run(folder, OURS, script, KILL="1")
    (folder / "saved.pt").unlink()
    plain = run(folder, TORCHRUN, script)  # with the first attempt's cache
    if re.findall("(?m)^weights .*", ours) != re.findall("(?m)^weights .*", plain):
        sys.exit(f"the weights differ from torchrun's:\n{ours}{plain}")
    cold, moved, warm = map(float, re.findall("(?m)^first step (.*)", ours + plain))
    for name, value in (("spare", moved), ("same_host_under_torchrun", warm)):
        line = {"name": f"restarts.first_step.{name}", "value": value, "unit": "CPU s"}
        yield line | {"peer": "no cache", "peer_value": cold, "ratio": value / cold}
    (printed,) = map(float, re.findall(r"the restart cost .* and (\S+) s", ours))
    ends = re.findall("(?:0 ends step [56]|1 ends step 5) at (.*)", ours)
    earlier, last, first = map(float, ends)
    delay = (first - last) - (last - earlier)
    line = {"name": "restarts.printed_cost", "value": printed, "unit": "s", "peer": "the script"}
    yield line | {"peer_value": delay, "ratio": printed / delay}


def teardown(folder: Path) -> Iterator[dict[str, Any]]:
    script = HERE.parent / "tests/torchrun/scripts/teardown.py"
    seconds = []
    for launcher, fault in ((OURS, "raise"), (TORCHRUN, "kill")):
        (own := folder / fault).mkdir()
        run(own, launcher, "--nproc-per-node=2", "--max-restarts=1", script, fault, "hangs")
        seconds.append((own / "restarted").stat().st_mtime - (own / "failed").stat().st_mtime)
    line = {"name": "restarts.teardown", "value": seconds[0], "unit": "s", "peer": "torchrun"}
    yield line | {"peer_value": seconds[1], "ratio": seconds[0] / seconds[1]}


PARTS = {"snapshot": snapshot, "copy": copy, "spare": spare, "teardown": teardown}


def measure(case: Any, asked: argparse.Namespace, _: object) -> Iterator[dict[str, Any]]:
    for part in asked.parts:
        yield from PARTS[part](case.folder)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=list(PARTS))
    parser.add_argument("--quick", dest="parts", action="store_const", const=["snapshot"])
    report(parser.parse_args(), measure, iter, needs_peers=False)
