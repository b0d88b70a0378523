"""titan_habits.py HABIT: a torchft loop whose checkpoint lacks the Manager's step, as torchtitan's.

resume:  both groups die after step 25, and load step 20.
forgets: the same, but the groups load only their step counter.
apart:   the groups commit their steps together, but never average their gradients.
"""

import os
import signal
import sys
from pathlib import Path

import torch
import torchft

habit = sys.argv[1]
group = int(os.environ["REPLICA_GROUP_ID"])
torch.manual_seed(0)
net = torch.nn.Linear(16, 16)
adamw = torch.optim.AdamW(net.parameters(), lr=0.01)
step = 0


def state_dict():
    return {"model": net.state_dict(), "optimizer": adamw.state_dict(), "step": step}


def load_state_dict(state):
    global step
    if habit != "forgets":
        net.load_state_dict(state["model"])
        adamw.load_state_dict(state["optimizer"])
    step = state["step"]


def backward(seed):
    adamw.zero_grad()
    x = torch.randn(4, 16, generator=torch.Generator().manual_seed(seed))
    (net(x) - x).square().mean().backward()


pg = torchft.ProcessGroupGloo()
options = {"replica_id": str(group), "use_async_quorum": False, "init_sync": False}
manager = torchft.Manager(pg, load_state_dict, state_dict, min_replica_size=2, **options)
if habit == "resume":  # a warm-up before the load
    backward(seed=1000)
    adamw.step()
if os.path.exists("state.pt"):
    load_state_dict(torch.load("state.pt"))

while step < 40:
    if habit != "apart" and step == 25 and not (marker := Path(f"killed{group}")).exists():
        marker.touch()
        signal.raise_signal(signal.SIGKILL)
    manager.start_quorum()
    backward(seed=2 * step + group)
    if habit != "apart":
        for parameter in net.parameters():
            manager.allreduce(parameter.grad).wait()
    if manager.should_commit():
        adamw.step()
        step += 1
        if step % 10 == 0 and group == 0:
            torch.save(state_dict(), "state.new")
            os.replace("state.new", "state.pt")
manager.shutdown()
