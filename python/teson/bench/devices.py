"""`teson devices --bench`: one Llama, trained by Tesón and by FSDP2, and by a Trainer."""

from __future__ import annotations

import json
import os
import pathlib
import re
import shutil
import sys
import tempfile
from collections.abc import Callable
from typing import Any

from teson.program import config_value, output_of

from .sides import Outcome, own_job, train_own, train_peer, train_trainer
from .workload import SHAPE, Workload

# By the GiB that all GPUs need together: the shape, and the sequence length.
_MODELS = [
    (560, (4096, 32, 32, 8, 14336, 128256), 8192),  # Llama 3 8B
    (39, (2048, 16, 32, 8, 8192, 32000), 4096),
    (1, (1024, 8, 8, 4, 4096, 32000), 2048),
    (0, (384, 8, 6, 2, 1024, 16384), 512),
]


def _default_workload(devices: str) -> Workload:
    gpus = len(re.findall(r"^GPU \d+: ", devices, re.MULTILINE))
    cores = len(os.sched_getaffinity(0))
    ranks = 1 << ((gpus or min(cores, 2)).bit_length() - 1)
    size = min(map(float, re.findall(r"([\d.]+) GiB$", devices, re.MULTILINE)), default=0)
    _, shape, length = next(model for model in _MODELS if model[0] <= ranks * size)
    threads = 1 if gpus else cores // ranks
    return Workload(shape, length, 1, 1, ranks, gpus > 0, gpus > 0, threads)


def _workload_of(config: str) -> Workload:
    def value(name: str) -> Any:
        return config_value(config, *name.split("."))

    ranks = value("cluster.shards")
    return Workload(
        shape=tuple(value(f"model.{key}") for key in SHAPE),
        length=value("batch.sequence_length"),
        sequences=value("batch.sequences"),
        accumulation=value("batch.lanes") // ranks * value("batch.microbatches"),
        ranks=ranks,
        on_gpus=value("train.device") == "cuda",
        is_bf16=value("train.compute") == "bf16",
        threads=value("train.threads"),
    )


def _compare(overrides: list[str], folder: pathlib.Path) -> bool:
    devices = output_of("devices")
    default = _default_workload(devices)
    job = own_job(default, folder / "plan", overrides)
    config, plan = output_of("config", *job), json.loads(output_of("plan", *job, "--json"))
    workload = _workload_of(config)
    script = workload._replace(features=("checkpointing",) if workload.on_gpus else ())
    print(f"teson {output_of('--version').strip()}\n{devices}")
    print(
        f"Llama with {plan['parameters']:,} parameters, {plan['tokens_per_step']:,} tokens a step, "
        f"{config_value(config, 'train', 'compute')}, FSDP on {workload.ranks} "
        f"{'GPUs' if workload.on_gpus else 'CPU ranks'}. {' '.join(overrides)}".strip()
    )
    print("\n| | tokens/s per rank | step, s | peak per rank, GB |\n|---|--:|--:|--:|", flush=True)
    # Overrides may divide the same step into lanes and microbatches in another way.
    own = workload._replace(accumulation=config_value(config, "batch", "lanes") // workload.ranks)
    sides: dict[str, Callable[[], Outcome]] = {
        "teson plan": lambda: Outcome(plan["step_s"], plan["peak_bytes_per_rank"]),
        "Tesón": lambda: train_own(own, folder / "own", overrides),
        "FSDP2 + torch.compile": lambda: train_peer(workload, folder / "peer"),
        "Trainer, teson launch": lambda: train_trainer(script, folder / "launch", "teson launch"),
        "Trainer, torchrun": lambda: train_trainer(script, folder / "torchrun", "torchrun"),
    }
    found, errors = {}, []
    for name, train in sides.items():
        try:
            step_s, peak = found[name] = train()
            row = f"{workload.tokens / step_s:,.0f} | {step_s:.3f} | {peak / 1e9:.2f}"
        except Exception as error:  # noqa: BLE001 - the other side's figures still count
            errors.append(f"\n{name} failed: {str(error).strip()}")
            row = "failed | |"
        print(f"| {name} | {row} |", flush=True)
    _print_ratios(*map(found.get, sides))
    print(*errors, sep="\n", end="\n" if errors else "", file=sys.stderr)
    return not errors


def _print_ratios(*outcomes: Outcome | None) -> None:
    planned, own, peer, launched, torchrun = outcomes
    if own and peer:
        print(f"\nTesón has {peer.step_s / own.step_s:.2f} times FSDP2's throughput.")
    if launched and torchrun:
        ratio = torchrun.step_s / launched.step_s
        print(f"\nThe launched Trainer has {ratio:.2f} times its throughput under torchrun.")
    if own and planned:
        time_error, memory_error = (100 * (a / b - 1) for a, b in zip(planned, own))
        print(
            f"\nThe plan's error is {time_error:+.0f} % in time, {memory_error:+.0f} % in memory."
        )


def main() -> None:
    """The arguments are overrides of the job, as key=value."""
    folder = tempfile.mkdtemp(prefix="teson-bench-")
    try:
        sys.exit(0 if _compare(sys.argv[1:], pathlib.Path(folder)) else 1)
    except (ValueError, RuntimeError) as error:
        print(error, file=sys.stderr)
        sys.exit(2 if isinstance(error, ValueError) else 1)
    except KeyboardInterrupt:
        sys.exit(130)
    finally:
        shutil.rmtree(folder, ignore_errors=True)
