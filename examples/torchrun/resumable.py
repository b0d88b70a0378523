"""An ordinary DDP script that saves all of its state, and resumes when it is given --load.

teson torchrun --resume='--load {out/step_*.pt}' --nproc-per-node 2 resumable.py --kill-at 25
"""

import argparse
import os
import signal
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

parser = argparse.ArgumentParser()
parser.add_argument("--load", type=Path, help="the checkpoint to resume from")
parser.add_argument("--kill-at", type=int, help="rank 0 dies in this step of the first attempt")
args = parser.parse_args()

dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(rank)
net = nn.Sequential(nn.Linear(16, 64), nn.Dropout(0.1), nn.GELU(), nn.Linear(64, 16))
model = nn.parallel.DistributedDataParallel(net)
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 0.99**step)


def save(step: int) -> None:
    rng_states: list[object] = [None] * dist.get_world_size()
    dist.all_gather_object(rng_states, torch.get_rng_state())
    if rank == 0:
        state = {
            "model": model.state_dict(),
            "optimizer": optimizer.state_dict(),
            "scheduler": scheduler.state_dict(),
            "rng_states": rng_states,
            "step": step,
        }
        torch.save(state, f"out/step_{step}.pt")


def load(path: Path) -> int:
    state = torch.load(path, map_location="cpu")  # on every rank
    model.load_state_dict(state["model"])
    optimizer.load_state_dict(state["optimizer"])
    scheduler.load_state_dict(state["scheduler"])
    torch.set_rng_state(state["rng_states"][rank])
    return int(state["step"])


os.makedirs("out", exist_ok=True)
done = load(args.load) if args.load else 0
for step in range(done + 1, 61):
    if (step, rank, os.environ["TORCHELASTIC_RESTART_COUNT"]) == (args.kill_at, 0, "0"):
        signal.raise_signal(signal.SIGKILL)
    # A batch depends only on the step and the rank, so a resumed run gets the same data.
    generator = torch.Generator().manual_seed(step * dist.get_world_size() + rank)
    inputs = torch.randn(32, 16, generator=generator)
    loss = (model(inputs) - inputs.sin()).square().mean()
    loss.backward()
    optimizer.step()
    scheduler.step()
    optimizer.zero_grad()
    if step % 20 == 0:
        save(step)

dist.barrier()
dist.destroy_process_group()
