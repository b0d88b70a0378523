"""ddp.py [kill|label]: DDP on NCCL with its own checkpoints. A fault strikes in step 25."""

import hashlib
import os
import signal
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

if "TESON_NCCL_ON_ONE_GPU" in os.environ:
    os.environ["NCCL_HOSTID"] = str(os.getpid())
device = torch.device("cuda", int(os.environ["LOCAL_RANK"]) % torch.cuda.device_count())
torch.cuda.set_device(device)
dist.init_process_group("nccl", device_id=device)
rank, ranks = dist.get_rank(), dist.get_world_size()
torch.manual_seed(0)
layers = nn.Sequential(nn.Linear(16, 64), nn.GELU(), nn.Linear(64, 16))
model = nn.parallel.DistributedDataParallel(layers.to(device))
optimizer, done = torch.optim.AdamW(model.parameters(), lr=1e-2, fused=True), 0
if Path("state.pt").exists():
    state = torch.load("state.pt")
    model.load_state_dict(state["model"])
    optimizer.load_state_dict(state["optimizer"])
    done = state["step"]
for step in range(done + 1, 36):
    generator = torch.Generator().manual_seed(step * ranks + rank)
    inputs = torch.randn(32, 16, generator=generator).to(device)
    labels = inputs.argmax(1)
    if (step, rank) == (25, ranks - 1):
        if "label" in sys.argv:
            labels += 100
        if "kill" in sys.argv and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
            signal.raise_signal(signal.SIGKILL)
    nn.functional.cross_entropy(model(inputs), labels).backward()
    optimizer.step()
    optimizer.zero_grad()
    if step % 20 == 0 and rank == 0:
        state = dict(model=model.state_dict(), optimizer=optimizer.state_dict(), step=step)
        torch.save(state, "state.pt")
weights = b"".join(each.detach().cpu().numpy().tobytes() for each in model.parameters())
if rank == 0:
    print("WEIGHTS", hashlib.sha256(weights).hexdigest())
dist.destroy_process_group()
