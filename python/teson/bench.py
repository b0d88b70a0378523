"""`teson devices --bench`: one Llama, trained by Tesón and by FSDP2, and by a Trainer."""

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
from functools import partial
from typing import Any, NamedTuple

from teson.program import PROGRAM, config_value, output_of
from teson.training.hf.libraries import need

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


def _lines(path: pathlib.Path) -> list[Any]:
    return list(map(json.loads, path.read_text().split("\n")[:-1])) if path.exists() else []


def _run(command: list[str], run: pathlib.Path, ends_early: bool) -> None:
    """If it `ends_early`, that is once the run folder has the timed steps."""
    log, metrics = run.with_suffix(".log"), run / "metrics.jsonl"
    with log.open("w") as output, subprocess.Popen(command, stdout=output, stderr=output) as child:
        try:
            while child.poll() is None:
                if ends_early and len(_lines(metrics)) > _WARM_STEPS + _TIMED_STEPS:
                    return
                time.sleep(0.2)
        finally:
            child.kill() if ends_early else child.terminate()
    if child.returncode:
        raise RuntimeError(log.read_text()[-2000:])


def _train_own(job: list[str], folder: pathlib.Path, on_gpus: bool) -> _Outcome:
    run = folder / "run"
    _run([str(PROGRAM), "--verbose", "train", *job, "--run-dir", str(run)], run, on_gpus)
    if on_gpus:
        logs = "".join(path.read_text(errors="replace") for path in run.glob("logs/worker*"))
        peaks = list(map(int, re.findall(r"peak memory: (\d+)", logs)))
    else:
        peaks = json.loads((run / "summary.json").read_text())["memory_peaks"]
    seconds = [line["seconds"] for line in _lines(run / "metrics.jsonl")[_WARM_STEPS:]]
    return _Outcome(statistics.median(seconds[:_TIMED_STEPS]), max(peaks))


def _train_script(config: str, run: pathlib.Path, is_launched: bool) -> _Outcome:
    """A Trainer has FSDP only on GPUs, so both sides use replicas on CPUs."""
    value = partial(_value, config)
    ranks, on_gpus = value("cluster.shards"), value("train.device") == "cuda"
    options = dict(
        per_device_train_batch_size=value("batch.sequences"),
        gradient_accumulation_steps=value("batch.lanes") // ranks * value("batch.microbatches"),
        max_steps=(_WARM_STEPS + _TIMED_STEPS) * (1000 if is_launched else 1),
        bf16=value("train.compute") == "bf16",
        gradient_checkpointing=on_gpus,
        fsdp=on_gpus and ranks > 1 or None,
        fsdp_config={"version": 2},
        use_cpu=not on_gpus,
    )
    shape = {name: value(f"model.{key}") for key, name in _SHAPE.items()}
    job = json.dumps(dict(shape=shape, length=value("batch.sequence_length"), options=options))
    if is_launched:
        command = [str(PROGRAM), "launch", f"--run-dir={run}", f"--lanes={ranks}"]
        replicas, threads = 1 if on_gpus else ranks, value("train.threads")
        command += [f"--replicas={replicas}", f"--shards={ranks // replicas}"]
        command += [f"--set=cluster.min_replicas={replicas}", f"--set=train.threads={threads}"]
        command += [f"--set=train.device={value('train.device')}", "--set=checkpoint.interval=off"]
        command.append(f"--set=model.python={sys.executable}")
    else:
        command = ["env", f"OMP_NUM_THREADS={value('train.threads')}", sys.executable]
        command += ["-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
        command += [f"--nproc-per-node={ranks}", "--run-path"]
    script = pathlib.Path(__file__).with_name("tiny_trainer.py")
    command += ["-m", "teson.tiny_trainer"] if is_launched else [str(script)]
    (output := run.with_suffix(".out")).mkdir()
    _run([*command, str(output), job], run, is_launched)
    outcomes = []
    for path in output.glob("rank-*.json"):
        ends, peaks = zip(*_lines(path)[_WARM_STEPS - 1 : _WARM_STEPS + _TIMED_STEPS])
        outcomes.append((statistics.median(b - a for a, b in zip(ends, ends[1:])), max(peaks)))
    return _Outcome(*map(max, zip(*outcomes)))


def _value(config: str, name: str) -> Any:
    return config_value(config, *name.split("."))


def _fsdp2_rank(rank: int, config: str, folder: pathlib.Path) -> None:
    import torch
    import torch.distributed as dist
    from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

    value = partial(_value, config)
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
        "Trainer, teson launch": lambda: _train_script(config, folder / "launch", True),
        "Trainer, torchrun": lambda: _train_script(config, folder / "torchrun", False),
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
    planned, own, peer, launched, torchrun = map(found.get, sides)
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
    print(*errors, sep="\n", end="\n" if errors else "", file=sys.stderr)
    return not errors


def main() -> None:
    """The arguments are overrides of the job, as key=value."""
    for name in ("GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME"):
        os.environ.setdefault(name, "lo")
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
