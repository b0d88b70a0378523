"""Times torch.distributed.checkpoint on two ranks: dcp.py FOLDER BYTES."""

from __future__ import annotations

import json
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp

RANKS, TENSOR_BYTES = 2, 8 << 20


def rank_main(rank: int, folder: Path, size: int) -> None:
    dist.init_process_group("gloo", f"file://{folder}/ranks", rank=rank, world_size=RANKS)
    count = size // RANKS // TENSOR_BYTES
    state = {f"{rank}.{number}": torch.rand(TENSOR_BYTES // 4) for number in range(count)}
    seconds = {}
    for name in ("save", "load"):
        for path in folder.glob("dcp/*"):
            with path.open("rb") as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        dist.barrier()
        began = time.monotonic()
        getattr(dcp, name)(state, checkpoint_id=folder / "dcp")
        dist.barrier()
        seconds[name] = time.monotonic() - began
    if rank == 0:
        print(json.dumps(seconds))
    dist.destroy_process_group()


if __name__ == "__main__":
    os.environ.update(GLOO_SOCKET_IFNAME="lo", OMP_NUM_THREADS="1")
    torch.multiprocessing.spawn(rank_main, (Path(sys.argv[1]), int(sys.argv[2])), RANKS)  # type: ignore[attr-defined,no-untyped-call]
