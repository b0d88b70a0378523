"""A loop that saves only when teson.should_save() is true: asking.py FOLDER STEPS [WORD...]"""

import glob
import os
import sys
import time

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from faults import print_weights
from torch import nn
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.fsdp import fully_shard

import teson

out, steps, *words = sys.argv[1:]
os.makedirs(out, exist_ok=True)
dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(0)
net = nn.Sequential(nn.Linear(16, 64), nn.GELU(), nn.Linear(64, 16))
model = fully_shard(net) if "fsdp" in words else nn.parallel.DistributedDataParallel(net)
optimizer = torch.optim.AdamW(net.parameters(), 1e-2)


def state():
    return dict(zip(("model", "optimizer"), get_state_dict(net, optimizer)))


class SlowWriter(dcp.FileSystemWriter):
    def write_data(self, *args):
        time.sleep(3)  # Training goes on for many steps.
        return super().write_data(*args)


saving = None
group = dist.new_group()


def save(step):
    global saving
    if "async" in words:
        if saving:
            saving.result()
        writer = SlowWriter(f"{out}/{step}")
        saving = dcp.async_save(state(), storage_writer=writer, process_group=group)
    elif "fsdp" in words:
        dcp.save(state(), checkpoint_id=f"{out}/{step}")
    elif rank == 0:
        torch.save(state(), f"{out}/{step}")


first = max((int(os.path.basename(each)) for each in glob.glob(f"{out}/*")), default=0)
if first:
    if "fsdp" in words:
        dcp.load(saved := state(), checkpoint_id=f"{out}/{first}")
    else:
        saved = torch.load(f"{out}/{first}")
    set_state_dict(
        net, optimizer, model_state_dict=saved["model"], optim_state_dict=saved["optimizer"]
    )

for step in range(first + 1, int(steps) + 1):
    x = torch.randn(32, 16, generator=torch.Generator().manual_seed(step * 64 + rank))
    (model(x) - x.sin()).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    if "uneven" in words:  # The ranks reach the call at different times.
        time.sleep(0.004 * ((step + rank) % 3))
    if "exports" in words and rank == 0:
        torch.save(net.state_dict(), "latest.pt")
    skips = rank > 0 and ("one_rank" in words or ("skips_one" in words and step == 2))
    if not skips and teson.should_save():
        with open(f"{out}-asked-{rank}", "a") as asked:
            print(step, file=asked)
        if "never_saves" not in words:
            save(step)
    if os.path.exists("slow"):
        time.sleep(0.2)
print_weights(net)
dist.barrier()
dist.destroy_process_group()
