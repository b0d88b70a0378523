"""The admission check of `teson torchrun`, which runs as a file in the script's Python.

It prints a verdict for teson/hosts/health/gpu_health.h only on evidence about the hardware. GPUs
that are hidden, busy or unknown to this torch are none, since the script may not need them.

With the argument `list`, it lists the GPUs as `teson-worker devices` does, for `teson launch`.
"""

from __future__ import annotations

import re
import sys

import torch

_SIZE = 256
_NO_GPU = f"torch {torch.__version__} of '{sys.executable}' finds no GPU"
_HARDWARE_ERROR = re.compile("uncorrectable|launch failure|hardware stack error", re.IGNORECASE)


def _wrong_elements(device: str) -> int:
    """A triangle of ones gives running sums. They are small integers, and exact even in TF32."""
    left = (torch.arange(_SIZE * _SIZE) % 13).view(_SIZE, _SIZE).float()
    found = left.to(device) @ torch.ones(_SIZE, _SIZE).triu().to(device)
    return int((found.cpu() != left.cumsum(1)).sum())


def fault_of(gpu: int) -> str:
    """Empty for a healthy GPU. Raises RuntimeError if it cannot be checked."""
    try:
        wrong = _wrong_elements(f"cuda:{gpu}")
    except RuntimeError as error:
        text = f"GPU {gpu}: {error}".splitlines()[0]
        if _HARDWARE_ERROR.search(text):
            return text
        raise RuntimeError(text) from error
    return f"GPU {gpu}: {wrong} elements of a matmul are wrong" if wrong else ""


def _listing() -> str:
    gpus = map(torch.cuda.get_device_properties, range(torch.cuda.device_count()))
    lines = (
        f"GPU {i}: {gpu.name}, {gpu.total_memory / 2**30:.1f} GiB" for i, gpu in enumerate(gpus)
    )
    return "\n".join(lines) or _NO_GPU


def _verdict() -> str:
    count = torch.cuda.device_count()
    obstacle = "" if count else _NO_GPU
    for gpu in range(count):
        try:
            if fault := fault_of(gpu):
                return f"faulty: {fault}"
        except RuntimeError as error:
            obstacle = str(error)
    if obstacle:
        sys.exit(obstacle)
    return "healthy"


if __name__ == "__main__":
    print(_listing() if sys.argv[1:] == ["list"] else f"admission: {_verdict()}", flush=True)
