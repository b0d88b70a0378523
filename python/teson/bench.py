"""`teson devices --bench`: one Llama, trained by Tesón and by FSDP2 with torch.compile."""

from __future__ import annotations

import json
import os
import pathlib
import random
import re
import resource
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from typing import Any, NamedTuple

from teson.hf.libraries import need
from teson.program import PROGRAM, config_value, output_of

_WARM_STEPS, _TIMED_STEPS = 3, 5
# The keys of [model], with their names in transformers.
_SHAPE = {
    "hidden": "hidden_size",
    "layers": "num_hidden_layers",
    "heads": "num_attention_heads",
    "kv_heads": "num_key_value_heads",
    "feed_forward": "intermediate_size",
    "vocabulary": "vocab_size",
}
# By the GiB that all GPUs need together: the shape, and the sequence length.
_MODELS = [
    (560, (4096, 32, 32, 8, 14336, 128256), 8192),  # Llama 3 8B
    (39, (2048, 16, 32, 8, 8192, 32000), 4096),
    (1, (1024, 8, 8, 4, 4096, 32000), 2048),
    (0, (384, 8, 6, 2, 1024, 16384), 512),
]
_JOB = """
model = {tied_head = false}
data = {vocabulary = 512, document_masking = false}
batch = {microbatches = 1, sequences = 1}
train = {evaluate_batches = 0, generate_tokens = 0}
optimizer = {warmup_steps = 0}
cluster = {replicas = 1, share = "weights"}
checkpoint = {every = 0, interval = "off"}
"""


class _Outcome(NamedTuple):
    step_s: float
    peak_bytes: int  # of the largest rank: tensors on a GPU, and else resident memory


def _settings(devices: str) -> list[str]:
    gpus = len(re.findall(r"^GPU \d+: ", devices, re.MULTILINE))
    cores = len(os.sched_getaffinity(0))
    ranks = 1 << ((gpus or min(cores, 2)).bit_length() - 1)
    size = min(map(float, re.findall(r"([\d.]+) GiB$", devices, re.MULTILINE)), default=0)
    _, shape, length = next(model for model in _MODELS if model[0] <= ranks * size)
    return [
        *(f"model.{key}={value}" for key, value in zip(_SHAPE, shape)),
        f"model.context={length}",
        f"batch.sequence_length={length}",
        f"batch.lanes={ranks}",
        f"cluster.shards={ranks}",
        f"train.device={'cuda' if gpus else 'cpu'}",
        f"train.compute={'bf16' if gpus else 'fp32'}",
        f"train.threads={1 if gpus else cores // ranks}",
        # A run on GPUs is ended early, since its last checkpoint could fill the disk.
        f"train.steps={(_WARM_STEPS + _TIMED_STEPS) * (1000 if gpus else 1)}",
    ]


def _train_own(job: list[str], folder: pathlib.Path, on_gpus: bool) -> _Outcome:
    run, log = folder / "run", folder / "teson.log"
    metrics, steps = run / "metrics.jsonl", _WARM_STEPS + _TIMED_STEPS

    def records() -> list[str]:
        return metrics.read_text().split("\n")[:-1] if metrics.exists() else []

    command = [str(PROGRAM), "--verbose", "train", *job, "--run-dir", str(run)]
    with log.open("w") as output, subprocess.Popen(command, stdout=output, stderr=output) as child:
        try:
            while child.poll() is None and not (on_gpus and len(records()) > steps):
                time.sleep(0.2)
        finally:
            child.kill()
    if len(records()) < steps or child.returncode > 0:
        raise RuntimeError(log.read_text()[-2000:])
    if on_gpus:
        logs = "".join(path.read_text(errors="replace") for path in run.glob("logs/worker*"))
        peaks = list(map(int, re.findall(r"peak memory: (\d+)", logs)))
    else:
        peaks = json.loads((run / "summary.json").read_text())["memory_peaks"]
    seconds = [json.loads(line)["seconds"] for line in records()[_WARM_STEPS:steps]]
    return _Outcome(statistics.median(seconds), max(peaks))


def _fsdp2_rank(rank: int, config: str, folder: pathlib.Path) -> None:
    import torch
    import torch.distributed as dist
    from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

    def value(name: str) -> Any:
        return config_value(config, *name.split("."))

    device, ranks = value("train.device"), value("cluster.shards")
    torch.set_num_threads(value("train.threads"))
    if device == "cuda":
        torch.cuda.set_device(rank)
    backend, store = "nccl" if device == "cuda" else "gloo", f"file://{folder}/store"
    dist.init_process_group(backend, init_method=store, rank=rank, world_size=ranks)
    transformers = need("transformers")
    shape = {name: value(f"model.{key}") for key, name in _SHAPE.items()}
    with torch.device(device):
        model = transformers.LlamaForCausalLM(transformers.LlamaConfig(**shape, use_cache=False))
    mesh = dist.device_mesh.init_device_mesh(device, (ranks,))
    dtype = torch.bfloat16 if value("train.compute") == "bf16" else torch.float32
    policy = MixedPrecisionPolicy(param_dtype=dtype, reduce_dtype=torch.float32)
    for block in model.model.layers:
        block.compile()
        fully_shard(block, mesh=mesh, mp_policy=policy)
    fully_shard(model, mesh=mesh, mp_policy=policy)
    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-4, fused=True)
    sizes = (value("batch.sequences"), value("batch.sequence_length"))

    def step() -> float:
        began = time.monotonic()
        for _ in range(value("batch.lanes") // ranks * value("batch.microbatches")):
            tokens = torch.randint(shape["vocab_size"], sizes, device=device)
            model(input_ids=tokens, labels=tokens).loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
        if device == "cuda":
            torch.cuda.synchronize()
        return time.monotonic() - began

    for _ in range(_WARM_STEPS):
        step()
    if device == "cuda":
        torch.cuda.reset_peak_memory_stats()
    step_s = statistics.median([step() for _ in range(_TIMED_STEPS)])
    resident = 1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    peak = torch.cuda.max_memory_allocated() if device == "cuda" else resident
    (folder / f"rank-{rank}.json").write_text(json.dumps([step_s, peak]))
    dist.destroy_process_group()


def _train_fsdp2(config: str, folder: pathlib.Path) -> _Outcome:
    need("transformers")
    from torch.multiprocessing.spawn import start_processes

    for name in ("GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME"):
        os.environ.setdefault(name, "lo")
    shards = config_value(config, "cluster", "shards")
    start_processes(_fsdp2_rank, (config, folder), shards)  # type: ignore[no-untyped-call]
    ranks = [json.loads(path.read_text()) for path in folder.glob("rank-*.json")]
    return _Outcome(*map(max, zip(*ranks)))


def _compare(overrides: list[str], folder: pathlib.Path) -> bool:
    devices = output_of("devices")
    (folder / "job.toml").write_text(_JOB)
    corpus = folder / "corpus.txt"
    settings = [*_settings(devices), f"data.corpus={json.dumps(str(corpus))}", *overrides]
    job = [str(folder / "job.toml"), *(f"--set={text}" for text in settings)]
    config, plan = output_of("config", *job), json.loads(output_of("plan", *job, "--json"))
    on_gpus = config_value(config, "train", "device") == "cuda"
    tokens, ranks = plan["tokens_per_step"], plan["shards"]
    # A number takes at least one token, so a step needs less than all of them.
    numbers = random.Random(0).choices(range(10_000), k=tokens + 20_000)
    corpus.write_text(" ".join(map(str, numbers)))
    print(f"teson {output_of('--version').strip()}\n{devices}")
    print(
        f"Llama with {plan['parameters']:,} parameters, {tokens:,} tokens a step, "
        f"{config_value(config, 'train', 'compute')}, FSDP on {ranks} "
        f"{'GPUs' if on_gpus else 'CPU ranks'}. {' '.join(overrides)}".strip()
    )
    print("\n| | tokens/s per rank | step, s | peak per rank, GB |\n|---|--:|--:|--:|", flush=True)
    sides: dict[str, Callable[[], _Outcome]] = {
        "teson plan": lambda: _Outcome(plan["step_s"], plan["peak_bytes_per_rank"]),
        "Tesón": lambda: _train_own(job, folder, on_gpus),
        "FSDP2 + torch.compile": lambda: _train_fsdp2(config, folder),
    }
    found, errors = {}, []
    for name, train in sides.items():
        try:
            step_s, peak = found[name] = train()
            row = f"{tokens / ranks / step_s:,.0f} | {step_s:.3f} | {peak / 1e9:.2f}"
        except Exception as error:  # noqa: BLE001 - the other side's figures still count
            errors.append(f"\n{name} failed: {str(error).strip()}")
            row = "failed | |"
        print(f"| {name} | {row} |", flush=True)
    planned, own, peer = map(found.get, sides)
    if own and peer:
        print(f"\nTesón has {peer.step_s / own.step_s:.2f} times FSDP2's throughput.")
    if own and planned:
        time_error, memory_error = (100 * (a / b - 1) for a, b in zip(planned, own))
        print(
            f"\nThe plan's error is {time_error:+.0f} % in time, {memory_error:+.0f} % in memory."
        )
    print(*errors, sep="\n", end="\n" if errors else "", file=sys.stderr)
    return not errors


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
