#!/usr/bin/env python3
"""Runs one Trainer script on two workers, under `teson launch` and under torchrun.

It measures the throughput on one host and at 1 Gbit/s (between network namespaces, which need
root), with the sides taking turns. The parts named fsdp shard their model, and `rejoin` measures
the steps while a replacement catches up. The part `many` measures how one worker's cost grows with
the number of its peers, which are simulated. In the part `loading`, 2 to 8 workers take as long to
load their data as to compute.
The part `torchrun` measures `teson torchrun` instead of `teson launch`, and `hooks` its CPU time.
"""

# The harness has no type annotations.
# mypy: allow-untyped-calls
from __future__ import annotations

import argparse
import itertools
import json
import os
import pathlib
import shutil
import socket
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator
from typing import Any, NamedTuple

from bench_fsdp import HERE, OWN, figure, peers_python, report

# isort: split
from harness import TESON  # type: ignore[import-not-found]
from launching import ENVIRONMENT, PYTHON, read_lines, start
from namespaces import Cluster

SCRIPT = HERE / "peers/pytorch/trainer_script.py"
PEER, SIMPLE_FSDP, OWN_TORCHRUN = "torchrun", "simple_fsdp", "teson torchrun"
BATCH = 2, 256  # the shape of a microbatch, as in the script
STEP_TOKENS = 2 * BATCH[0] * BATCH[1]
WARM_STEPS = 2
REJOIN_STEPS = 20
SLEEP_SECONDS = 0.3
MANY_WORKERS = (8, 64, 512)
MANY_STEPS = 50
LOADING_LAYOUTS = ((2, 0), (4, 0), (8, 0), (4, 2))  # workers, and the loader workers of each
LOADING_SECONDS = 0.5
MAKE_BASE_MODEL = """
import sys, transformers
names = "vocab_size hidden_size intermediate_size num_hidden_layers num_attention_heads"
sizes = dict(zip([*names.split(), "num_key_value_heads"], map(int, sys.argv[2:])))
config = transformers.LlamaConfig(**sizes, tie_word_embeddings=True)
transformers.LlamaForCausalLM(config).save_pretrained(sys.argv[1])
"""
SMOLLM = "49152 576 1536 30 9 3"
Times = list[tuple[int, float]]  # seconds from the launch to each step's end, also if repeated


class Job(NamedTuple):
    model: str = ""  # the sizes for MAKE_BASE_MODEL, or none for the script's own model
    is_sharded: bool = False
    is_compiled: bool = False
    peer: str = PEER

    def environment(self) -> dict[str, str]:
        return {"BENCH_FSDP": f"{self.is_sharded:d}", "BENCH_COMPILE": f"{self.is_compiled:d}"}


JOBS = {
    "fsdp": Job(SMOLLM, is_sharded=True),
    "fsdp_compiled": Job(SMOLLM, is_sharded=True, is_compiled=True),
    "simple_fsdp": Job(SMOLLM, is_sharded=True, is_compiled=True, peer=SIMPLE_FSDP),
}


def step_seconds(times: Times) -> float:
    """The median, which kills and checkpoints do not move."""
    pairs = zip(times[WARM_STEPS - 1 :], times[WARM_STEPS:])
    return statistics.median(end - begin for (_, begin), (_, end) in pairs)


class Bench:
    def __init__(self, case: Any, asked: argparse.Namespace, _: object) -> None:
        self.case, self.asked = case, asked
        self._turns = self._peak_bytes = 0
        self._first_step_cpu_seconds = 0.0
        self._job = Job()

    def turn(self, side: str, numbers: list[int], cluster: Any = None) -> Times:
        self._turns += 1
        folder = self.case.folder / f"out-{self._turns}"
        folder.mkdir()
        if self._job.model:
            (folder / "base").symlink_to(self.case.folder / self._job.model)
        command = [SCRIPT, folder, *map(str, numbers)]
        # Each turn compiles from empty caches. That of precompiled headers is under TMPDIR.
        self._env = self._job.environment()
        if self._job.is_compiled:
            self._env |= {"TORCHINDUCTOR_CACHE_DIR": f"{folder}/inductor", "TMPDIR": str(folder)}
        began = time.monotonic()
        if side == OWN:
            self._own(command, cluster)
        else:
            self._torchrun(side, command, cluster, folder)
        lines = map(str.split, (folder / "times").read_text().splitlines())
        self._peak_bytes = max(map(int, (folder / "peaks").read_text().split()))
        self._first_step_cpu_seconds = sum(map(float, (folder / "first_steps").read_text().split()))
        shutil.rmtree(folder)
        return [(int(step), float(instant) - began) for step, instant in lines]

    def _own(self, command: list[Any], cluster: Any) -> None:
        replicas, options = 2, ["--torchrun-ranks=2"]
        sets = ["cluster.heartbeat_ms=100"]  # the default
        env, prefix = self._env, ()
        if self._job.is_sharded:
            replicas, options = 1, [*options, "--shards=2"]
            sets.append("checkpoint.interval=off")  # as under torchrun
        if cluster:
            options += ["--hosts", ",".join(cluster.hosts)]
            env["TESON_SSH"], prefix = str(cluster.ssh), cluster.on_near()
        name = f"run-{self._turns}"
        run = start(self.case, name, command, replicas, (), sets, options, env, prefix)
        if run.wait(3600).status != 0:
            sys.exit(run.text())
        shutil.rmtree(run.folder / "checkpoints", ignore_errors=True)

    def _torchrun(self, side: str, command: list[Any], cluster: Any, folder: pathlib.Path) -> None:
        with socket.socket() as free:
            free.bind(("127.0.0.1", 0))
            port = free.getsockname()[1]
        torchrun = [PYTHON, "-m", "torch.distributed.run"]
        if side == OWN_TORCHRUN:
            torchrun = [
                TESON,
                "torchrun",
                f"--run-dir={folder}/run",
                f"--set=model.python={PYTHON}",
            ]
        alone = ["--rdzv-backend=c10d", f"--rdzv-endpoint=127.0.0.1:{port}", "--max-restarts=99"]
        commands = [[*torchrun, *alone, "--local-addr=127.0.0.1", "--nproc-per-node=2"]]
        if cluster:
            meeting = ["--nnodes=2", "--master-addr=10.97.54.2", f"--master-port={port}"]
            hosts = enumerate(cluster.hosts)
            commands = [[*cluster.on(h), *torchrun, *meeting, f"--node-rank={i}"] for i, h in hosts]
        env = os.environ | ENVIRONMENT | {"GLOO_SOCKET_IFNAME": "line" if cluster else "lo"}
        env |= self._env
        # With its agent's store, a restarted worker may read the address of its predecessor.
        env["TORCH_DISABLE_SHARE_RDZV_TCP_STORE"] = "1"
        with (folder / "log").open("w") as log:
            agents = [
                subprocess.Popen([*c, *command], env=env, stdout=log, stderr=log) for c in commands
            ]
        statuses = [agent.wait() for agent in agents]
        if any(statuses):
            sys.exit((folder / "log").read_text())

    def _measure(self, side: str, cluster: Any) -> dict[str, float]:
        if side != SIMPLE_FSDP:
            times = self.turn(side, [WARM_STEPS + self.asked.steps, 0], cluster)
            return {
                "tokens_per_s": STEP_TOKENS / step_seconds(times),
                "peak_bytes": self._peak_bytes,
                "first_step_s": times[0][1],
                "first_step_cpu_s": self._first_step_cpu_seconds,
            }
        # The Trainer cannot run it, so it has a bare loop that does not clip gradients.
        command = [peers_python(), "-m", "torch.distributed.run", "--nproc-per-node=2"]
        command += [HERE / "peers/fsdp/run.py", side, "smollm"]
        command += map(str, (*BATCH, WARM_STEPS, self.asked.steps))
        env = os.environ | {"GLOO_SOCKET_IFNAME": "lo"}
        found: dict[str, float] = json.loads(subprocess.check_output(command, env=env))
        return found | {"tokens_per_s": STEP_TOKENS / found["seconds"]}

    def throughput(self, cluster: Any = None) -> dict[str, list[dict[str, float]]]:
        found: dict[str, list[dict[str, float]]] = {OWN: [], self._job.peer: []}
        for number in range(self.asked.rounds):
            for side in found if number % 2 else reversed(found):
                found[side].append(self._measure(side, cluster))
        return found

    def restarts(self) -> dict[str, list[dict[str, float]]]:
        """Each turn ends with a checkpoint, one more step, a kill, and the restart."""
        found: dict[str, list[dict[str, float]]] = {OWN_TORCHRUN: [], PEER: []}
        saved = WARM_STEPS + self.asked.steps
        for number in range(self.asked.rounds):
            for side in sorted(found, reverse=number % 2 == 0):
                times = self.turn(side, [saved + 2, saved, saved + 2])
                speed = STEP_TOKENS / step_seconds(times[:saved])
                pause = times[saved + 1][1] - times[saved][1]
                found[side].append({"tokens_per_s": speed, "kill_to_step_s": pause})
        return {OWN: found[OWN_TORCHRUN], PEER: found[PEER]}

    def compare(self, name: str, job: Job, cluster: Any = None) -> Iterator[dict[str, Any]]:
        if job.peer == SIMPLE_FSDP and not peers_python():
            return
        if not (folder := self.case.folder / job.model).exists():
            command = [PYTHON, "-c", MAKE_BASE_MODEL, folder, *job.model.split()]
            subprocess.run(command, check=True, capture_output=True)
        self._job = job
        found = self.throughput(cluster)
        self._job = Job()
        for key, unit in (("tokens_per_s", "tokens/s"), ("peak_bytes", "bytes")):
            yield figure(f"{name}.{key}", unit, found, key, job.peer, "launch")
        if job.is_compiled and job.peer == PEER:
            for key in ("first_step_s", "first_step_cpu_s"):
                yield figure(f"{name}.{key}", "s", found, key, PEER, "launch")

    def slowest_step_of_rejoin(self, cluster: Any) -> float:
        """From the replacement's first epoch to its first step, over the survivor's steps alone."""
        self.turn(OWN, [REJOIN_STEPS, 0, WARM_STEPS + 1], cluster)
        lines = read_lines(self.case.folder / f"run-{self._turns}/metrics.jsonl")[WARM_STEPS + 1 :]
        back = next(index for index, line in enumerate(lines) if line["replicas"] == 2)
        alone = [line["seconds"] for line in lines if line["epoch"] < lines[back]["epoch"]]
        rejoin = [line["seconds"] for line in lines[len(alone) : back + 1]]
        return float(max(rejoin) / statistics.median(alone))

    def among(self, workers: int, kind: str) -> dict[str, float]:
        """Returns one real worker's figures, each the median of the rounds."""
        command = [HERE / "peers/pytorch/many_workers.py", kind, MANY_STEPS]
        sets = ["checkpoint.interval=off", "cluster.audit_cost=0"]
        found = []
        for _ in range(min(self.asked.rounds, 3)):
            self._turns += 1
            name = f"run-{self._turns}"
            run = start(
                self.case, name, command, sets=sets, options=[f"--torchrun-ranks={workers}"]
            )
            if run.wait(3600).status != 0:
                sys.exit(run.text())
            found.append(json.loads(run.text().partition("FIGURES ")[2].splitlines()[0]))
        return {key: statistics.median(each[key] for each in found) for key in found[0]}

    def with_slow_loading(self, side: str, workers: int, loader_workers: int) -> dict[str, float]:
        self._turns += 1
        folder = self.case.folder / f"out-{self._turns}"
        folder.mkdir()
        script = [HERE / "peers/pytorch/slow_loading.py", folder]
        script += map(str, (self.asked.steps, LOADING_SECONDS, loader_workers))
        command = [PYTHON, "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
        command += [f"--nproc-per-node={workers}"]
        if side == OWN:
            command = [TESON, "launch", f"--run-dir={folder}/run", f"--replicas={workers}"]
            command += ["--set=train.device=cpu", f"--set=cluster.min_replicas={workers}"]
        env = os.environ | ENVIRONMENT | {"GLOO_SOCKET_IFNAME": "lo", "TESON_PYTHON": str(PYTHON)}
        subprocess.run([*command, *script], env=env, capture_output=True, check=True)
        return {
            "steps_per_s": 1 / float((folder / "step").read_text()),
            "samples_loaded": (folder / "loads").stat().st_size,
        }

    def loading(self, workers: int, loader_workers: int) -> Iterator[dict[str, Any]]:
        found: dict[str, list[dict[str, float]]] = {OWN: [], PEER: []}
        for side in [*found] * min(self.asked.rounds, 3):
            found[side].append(self.with_slow_loading(side, workers, loader_workers))
        for key, unit in (("steps_per_s", "steps/s"), ("samples_loaded", "samples")):
            name = f"loading.{workers}_workers.{loader_workers}_loader_workers.{key}"
            yield figure(name, unit, found, key, PEER, "launch")

    def step_cpu_seconds(self) -> dict[str, list[dict[str, float]]]:
        """A step's sleep, plus each rank's share of the CPU time of all the job's processes."""
        ours = [TESON, "torchrun", "--start-anew", f"--run-dir={self.case.folder}/hooks"]
        launchers = {OWN: ours, PEER: [PYTHON, "-m", "torch.distributed.run"]}
        words: list[Any] = [
            "--standalone",
            "--nproc-per-node=2",
            HERE / "peers/pytorch/sleeping_steps.py",
        ]
        words += ["50", str(SLEEP_SECONDS)]
        env = os.environ | {"GLOO_SOCKET_IFNAME": "lo", "TESON_PYTHON": str(PYTHON)}
        env["BENCHMARK_PID"] = str(os.getpid())
        found: dict[str, list[dict[str, float]]] = {side: [] for side in launchers}
        for side in [*launchers] * self.asked.rounds:
            done = subprocess.run(
                [*launchers[side], *words], env=env, capture_output=True, check=True
            )
            found[side].append({"seconds": SLEEP_SECONDS + float(done.stdout) / 2})
        return found


def figures(bench: Bench) -> Iterator[dict[str, Any]]:
    parts, key = bench.asked.parts, "tokens_per_s"
    if "loopback" in parts:
        yield figure(f"loopback.{key}", "tokens/s", bench.throughput(), key, PEER, "launch")
    if "torchrun" in parts:
        found = bench.restarts()
        for name, unit in ((key, "tokens/s"), ("kill_to_step_s", "s")):
            yield figure(name, unit, found, name, PEER, "torchrun")
    if "hooks" in parts:
        yield figure("step_cpu_s", "s", bench.step_cpu_seconds(), "seconds", PEER, "torchrun")
    for kind, workers in itertools.product(
        ("trainer", "sft"), MANY_WORKERS if "many" in parts else ()
    ):
        for name, value in bench.among(workers, kind).items():
            unit = name.rpartition("_")[2]
            yield {"name": f"launch.many.{kind}.{workers}.{name}", "value": value, "unit": unit}
    for layout in LOADING_LAYOUTS if "loading" in parts else ():
        yield from bench.loading(*layout)
    for name in filter(JOBS.get, parts):
        yield from bench.compare(name, JOBS[name])
    if not {"1gbit", "fsdp_1gbit", "rejoin"} & set(parts):
        return
    with Cluster(2, bench.case.folder) as cluster:
        cluster.limit("1gbit")
        if "1gbit" in parts:
            yield figure(f"1gbit.{key}", "tokens/s", bench.throughput(cluster), key, PEER, "launch")
        if "fsdp_1gbit" in parts:
            yield from bench.compare("fsdp_1gbit", JOBS["fsdp"], cluster)
        if "rejoin" in parts:
            cluster.limit("2gbit")
            ratio = bench.slowest_step_of_rejoin(cluster)
            yield {"name": "launch.rejoin.slowest_step", "value": ratio, "unit": "of a step alone"}


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parts = ["loopback", "torchrun", "hooks", "many", "loading", *JOBS]
    parts += ["1gbit", "fsdp_1gbit", "rejoin"]
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--quick", action="store_true", help="one round")
    parser.add_argument("--parts", nargs="*", choices=parts, default=parts)
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--steps", type=int, default=8, help="timed steps per turn")
    asked = parser.parse_args()
    if asked.quick:
        asked.rounds = 1
    return asked


if __name__ == "__main__":
    report(parse_arguments(), Bench, figures, needs_peers=False)
