"""ddp.py [CHECKPOINT], for torchrun: twelve steps, and a checkpoint after every fourth."""

import os
import sys

import exact
import torch
import torch.distributed as dist

dist.init_process_group("gloo")
rank = dist.get_rank()
model = torch.nn.parallel.DistributedDataParallel(exact.Model())
optimizer = exact.optimizer_for(model)
done = 0
if sys.argv[1:]:
    state = torch.load(sys.argv[1])
    model.load_state_dict(state["model"])
    optimizer.load_state_dict(state["optimizer"])
    done = state["step"]

os.makedirs("ddp-out", exist_ok=True)
for step in range(done + 1, 13):
    exact.die_if_asked(step)
    torch.manual_seed(2 * step + rank)
    model(exact.ROWS[torch.randint(32, (4,))])["loss"].backward()
    optimizer.step()
    optimizer.zero_grad()
    if step % 4 == 0 and rank == 0:
        state = {"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": step}
        torch.save(state, f"ddp-out/step_{step}.pt")
if rank == 0:
    exact.write_result(model.module)
dist.barrier()
dist.destroy_process_group()
