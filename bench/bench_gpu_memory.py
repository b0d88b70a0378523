"""Compares the least GPU memory that `teson plan` finds with FSDP2's peak. It needs no GPU.

Our figure is the peak in recovery, under a budget that leaves one gradient sum on the GPU.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

from fsdp2_memory import Job, peak_bytes

TESON = os.environ.get("TESON", "build/release/bin/teson")
CONFIG = Path(__file__).resolve().parent.parent / "configs/llama3_8b.toml"
SHAPE_KEYS = ("hidden", "layers", "heads", "kv_heads", "feed_forward", "vocabulary")

LLAMA_8B = Job(4096, 32, 32, 8, 14336)
LLAMA_70B = Job(8192, 80, 64, 8, 28672)
LLAMA_405B = Job(16384, 126, 128, 8, 53248)
JOBS = {
    "8b_4096_tokens_64_shards": replace(LLAMA_8B, length=4096, shards=64),
    "8b_4096_tokens_8_shards": replace(LLAMA_8B, length=4096),
    "8b_8_replicas_of_8": replace(LLAMA_8B, replicas=8),
    "70b_8_replicas_of_64": replace(LLAMA_70B, shards=64, replicas=8),
    "70b_16_shards_tp8": replace(LLAMA_70B, shards=16, tensor_parallel=8, sequences=8),
    "70b_32_shards_tp8": replace(LLAMA_70B, shards=32, tensor_parallel=8, sequences=16),
    "405b_16_shards_tp8": replace(LLAMA_405B, shards=16, tensor_parallel=8, sequences=2),
    "7b_small_vocabulary": Job(4096, 32, 32, 32, 11008, 32000, shards=32, length=4096),
    "3b_large_vocabulary": Job(2048, 36, 16, 2, 11008, 151936, shards=16),
}


def plan(job: Job, accumulation: int) -> Any:
    settings = {f"model.{key}": getattr(job, key) for key in SHAPE_KEYS} | {
        "batch.lanes": job.replicas * job.shards * accumulation,
        "batch.sequences": job.sequences,
        "batch.sequence_length": job.length,
        "train.recompute": "full",
        "train.memory_budget": 1,
        "cluster.replicas": job.replicas,
        "cluster.min_replicas": max(1, job.replicas * 3 // 4),
        "cluster.shards": job.shards,
        "cluster.tensor_parallel": job.tensor_parallel,
    }
    options = [f"--set={key}={value}" for key, value in settings.items()]
    command = [TESON, "plan", str(CONFIG), "--device=h100", "--json", *options]
    return json.loads(subprocess.check_output(command))


def main() -> None:
    for name, job in list(JOBS.items())[: 2 if "--quick" in sys.argv else None]:
        for accumulation in (1, 8):
            prefix = f"gpu_memory.{name}.accumulation_{accumulation}"
            planned = plan(job, accumulation)
            ours = planned["recovery_peak_bytes"] / 1e9
            for peer, chunks_loss in (("fsdp2", False), ("chunked_fsdp2", True)):
                theirs = peak_bytes(job, accumulation, chunks_loss) / 1e9
                line = {"name": f"{prefix}.beside_{peer}", "value": ours, "unit": "GB"}
                line |= {"peer": peer, "peer_value": theirs, "ratio": ours / theirs}
                print(json.dumps(line), flush=True)
            for part in ("exposed_communication", "offload"):
                share = 100 * planned[f"{part}_s"] / planned["step_s"]
                print(json.dumps({"name": f"{prefix}.{part}", "value": share, "unit": "%"}))


if __name__ == "__main__":
    main()
