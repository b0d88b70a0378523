"""on_request.py JOB_FILE, for torchrun: twelve steps, and a checkpoint only on request."""

import json
import os
import pathlib
import sys
import time

import exact
import torch
import torch.distributed as dist

import teson

CHECKPOINT = pathlib.Path("on_request-out/state.pt")

settings = json.loads(pathlib.Path(sys.argv[1]).read_text())
dist.init_process_group("gloo")
rank = dist.get_rank()
model = torch.nn.parallel.DistributedDataParallel(exact.Model())
optimizer = exact.optimizer_for(model)
done = 0
if CHECKPOINT.exists():
    state = torch.load(CHECKPOINT)
    model.load_state_dict(state["model"])
    optimizer.load_state_dict(state["optimizer"])
    done = state["step"]

CHECKPOINT.parent.mkdir(exist_ok=True)
for step in range(done + 1, 13):
    torch.manual_seed(2 * step + rank)
    model(exact.ROWS[torch.randint(32, (4,))] + settings["shift"])["loss"].backward()
    optimizer.step()
    optimizer.zero_grad()
    if teson.should_save() and rank == 0:
        state = {"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": step}
        torch.save(state, CHECKPOINT)
    if "AWAITS_STOP" in os.environ and step >= 4:
        pathlib.Path("stop-now").touch()
        time.sleep(2)
if rank == 0:
    exact.write_result(model.module)
dist.barrier()
dist.destroy_process_group()
