"""undone.py HABIT: 30 steps with a save at the end, and then a failure."""

import os
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

import teson

(habit,) = sys.argv[1:]
CHECKPOINT = Path("last.pt")

dist.init_process_group("gloo")
torch.manual_seed(0)
net = torch.nn.Linear(8, 8)
model = torch.nn.parallel.DistributedDataParallel(net)
optimizer = torch.optim.AdamW(net.parameters(), 0.01)
has_failed = os.path.exists("failed")


def save(step):
    if dist.get_rank() == 0:
        torch.save([step, net.state_dict(), optimizer.state_dict()], CHECKPOINT)
    dist.barrier()


def die_once(number):
    dist.barrier()
    if dist.get_rank() == 0 and not has_failed:
        os.mkfifo("failed")  # A restart would take an ordinary file back.
        os.kill(os.getpid(), number)
    dist.barrier()


done = 0
if CHECKPOINT.exists():
    if os.environ.get("BROKEN_LOADER"):
        raise ValueError("this loader reads no checkpoint")
    done, weights, state = torch.load(CHECKPOINT)
    net.load_state_dict(weights)
    optimizer.load_state_dict(state)

for step in range(done + 1, 31):
    x = torch.randn(4, 8, generator=torch.Generator().manual_seed(2 * step + dist.get_rank()))
    (model(x) - x).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    if habit == "tears_first_save" and teson.should_save():
        save(step)
    if step == 14 and habit == "tears_first_save" and not has_failed:
        with open("torn.pt", "wb") as file:
            torch.save([net.state_dict(), optimizer.state_dict()], file)
    if step == 14 and habit in ("dies_early", "tears_first_save"):
        die_once(signal.SIGKILL)
    if has_failed and step >= 5:  # The test stops this attempt.
        Path("trains_again").touch()
        time.sleep(3 if habit == "tears_first_save" else 3600)
save(30)
if habit == "exits":
    sys.exit("the accuracy is below the threshold")
if habit == "crashes" and done == 0:
    os.kill(os.getpid(), signal.SIGSEGV)
if habit == "dies_late":
    die_once(signal.SIGKILL)
