"""An ordinary DDP script that resumes from its own checkpoint. It knows nothing of Tesón.

teson torchrun --nproc-per-node 2 ddp.py --kill-at 25
"""

import argparse
import os
import signal
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

parser = argparse.ArgumentParser()
parser.add_argument("--checkpoint", type=Path, default="runs/ddp.pt")
parser.add_argument("--kill-at", type=int, help="rank 1 dies in this step of the first attempt")
args = parser.parse_args()

dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(0)
net = nn.Sequential(nn.Linear(16, 64), nn.GELU(), nn.Linear(64, 16))
model = nn.parallel.DistributedDataParallel(net)
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)

done = 0
args.checkpoint.parent.mkdir(parents=True, exist_ok=True)
if args.checkpoint.exists():
    state = torch.load(args.checkpoint)
    model.load_state_dict(state["model"])
    optimizer.load_state_dict(state["optimizer"])
    done = state["step"]

for step in range(done + 1, 61):
    if (step, rank, os.environ["TORCHELASTIC_RESTART_COUNT"]) == (args.kill_at, 1, "0"):
        signal.raise_signal(signal.SIGKILL)
    # A batch depends only on the step and the rank, so a resumed run gets the same data.
    generator = torch.Generator().manual_seed(step * dist.get_world_size() + rank)
    inputs = torch.randn(32, 16, generator=generator)
    loss = (model(inputs) - inputs.sin()).square().mean()
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    if step % 20 == 0 and rank == 0:
        print(f"step {step}: loss {loss.item():.6f}")
        state = {"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": step}
        torch.save(state, args.checkpoint)

dist.barrier()
dist.destroy_process_group()
