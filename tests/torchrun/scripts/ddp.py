"""A torchrun script that resumes correctly. Words after its folder add features or mistakes."""

import datetime
import os
import signal
import sys
import time

import torch
import torch.distributed as dist
from faults import print_weights, strike
from torch import nn

out, words = sys.argv[1], dict(word.partition("=")[::2] for word in sys.argv[2:])
os.makedirs(out, exist_ok=True)
dist.init_process_group("gloo", timeout=datetime.timedelta(seconds=int(words.get("timeout", 1800))))
rank = dist.get_rank()
torch.manual_seed(0)
net = nn.Sequential(nn.Linear(16, 64), nn.Dropout(0.1), nn.GELU(), nn.Linear(64, 16))
net.register_buffer("scale", torch.ones(()))
inner = torch.compile(net, backend="aot_eager", fullgraph=True) if "compile" in words else net
model = nn.parallel.DistributedDataParallel(inner)
optimizer = torch.optim.AdamW(net.parameters(), 1e-2)
schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda n: 0.99**n)
parts, first = {"net": net, "optimizer": optimizer, "schedule": schedule}, 0


def save(step):
    state = {name: part.state_dict() for name, part in parts.items()}
    if "half" in words:
        state["net"] = {name: value.half() for name, value in state["net"].items()}
    torch.save(state | {"step": step, "random": torch.get_rng_state()}, f"{out}/state.pt")


if os.path.exists(f"{out}/state.pt") and ("needs_flag" not in words or "flag" in words):
    saved = torch.load(f"{out}/state.pt")
    first = saved["step"]
    for name, part in parts.items():
        if f"no_{name}" not in words and not (f"rank_0_{name}" in words and rank):
            part.load_state_dict(saved[name])
    if "no_random" not in words:
        torch.set_rng_state(saved["random"])
    if "no_buffer" in words:
        net.scale.fill_(1)
dist.barrier()
if "saves_at_sigterm" in words and rank == 0:
    signal.signal(signal.SIGTERM, lambda *_: (save(7), sys.exit(143)))
    torch.save({}, f"{out}/no_extension")
if "saves_first" in words and rank == 0:
    save(first)
if "hangs_in_forward" in words and rank == 1 and not first:
    net.register_forward_hook(lambda *_: time.sleep(3600 * (step == 7)))
last = first + int(words["further"]) if "further" in words else int(words.get("steps", 20))
for step in range(first + 1, last + 1):
    position = step - first if "no_position" in words else step
    x = torch.randn(32, 16, generator=torch.Generator().manual_seed(position * 64 + rank))
    strike(step)
    ((model(x) - x.sin()).square().mean() * net.scale).backward()
    optimizer.step()
    schedule.step()
    optimizer.zero_grad()
    net.scale += 0.1
    if "saves_at_sigterm" in words and step == 7:
        print("waiting")
        time.sleep(600)
    if step % 5 == 0 and rank == 0 and "saves_at_sigterm" not in words:
        save(step)
    time.sleep(float(words.get("pause", 0)))
print_weights(net)
dist.barrier()
dist.destroy_process_group()
