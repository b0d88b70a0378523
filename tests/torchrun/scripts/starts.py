"""starts.py HABIT [PORT]: uses the launcher's store, or is slow to start, and then makes steps."""

import os
import signal
import sys
import time
from datetime import timedelta
from pathlib import Path

habit = sys.argv[1]
rank = int(os.environ["RANK"])
is_first_attempt = os.environ["TORCHELASTIC_RESTART_COUNT"] == "0"


def wait_for_the_mount():
    time.sleep(3600)


if habit == "stalls" and rank == 1 and is_first_attempt:
    wait_for_the_mount()
if habit == "computes":
    end = time.monotonic() + 20
    while rank == 1 and time.monotonic() < end:
        sum(range(10**5))

import torch  # noqa: E402
import torch.distributed as dist  # noqa: E402

if habit == "uses_store":
    address = os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])
    early = dist.TCPStore(*address, is_master=False, timeout=timedelta(seconds=120))
    assert early.add(f"starts of rank {rank}", 1) == 1, "the store is an earlier attempt's"

dist.init_process_group(
    "gloo",
    f"tcp://127.0.0.1:{sys.argv[2]}" if habit == "own_port" else None,
    rank=rank,
    world_size=2,
)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for _ in range(3):
    model(torch.ones(2)).sum().backward()
    optimizer.step()
dist.barrier()
if rank == 1 and is_first_attempt and os.environ.get("KILL"):
    os.kill(os.getpid(), signal.SIGKILL)
dist.barrier()

if habit == "uses_store":
    early.set(f"process {rank}", str(os.getpid()))
    if rank == 1:
        first = Path("/proc", early.get("process 0").decode(), "cwd")
        while first.exists():
            time.sleep(0.05)
        print("after rank 0, the store counts to", early.add("late", 7))
dist.destroy_process_group()
