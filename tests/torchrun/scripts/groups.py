"""A torchft script. Like torchft's own example, it never calls init_process_group.
It ends after step N if there is a file lastN, and reads its checkpoint only if told to.
If there is a file dieN, group N dies between a step's quorum and its all-reduce.
While there is a file broken, every step fails."""

import os
import signal
import sys
import time
from datetime import timedelta
from pathlib import Path

import torch
import torchft
from faults import print_weights

group = os.environ["REPLICA_GROUP_ID"]
assert sys.argv[1] == group and os.environ["NUM_REPLICA_GROUPS"] == "2"
Path(f"pid{group}").write_text(str(os.getpid()))
net = torch.nn.Linear(16, 16)
manager = torchft.Manager(
    torchft.ProcessGroupGloo(timedelta(seconds=10)),
    net.load_state_dict,
    net.state_dict,
    1,
    replica_id=group,
)
if "resume" in sys.argv:
    for part, state in zip((net, manager), torch.load("state.pt")):
        part.load_state_dict(state)
model = torchft.DistributedDataParallel(manager, net, bucket_cap_mb=1e-5)  # two buckets
optimizer = torchft.Optimizer(manager, torch.optim.SGD(net.parameters(), 0.1))
while not Path(f"last{manager.current_step()}").exists():
    optimizer.zero_grad()
    if (order := Path(f"die{group}")).exists():
        order.unlink()
        manager.wait_quorum()
        signal.raise_signal(signal.SIGKILL)
    x = torch.randn(8, 16)
    loss = (model(x) - x.sin()).square().mean()
    loss.backward()
    if Path("broken").exists():
        manager.report_error(OSError("no route to the peer"))
    before = manager.current_step()
    optimizer.step()
    if manager.current_step() == before:
        Path(f"aborted{group}").touch()
    else:
        Path(f"loss{manager.current_step()}-{group}").write_text(str(loss.item()))
    if manager.current_step() % 5 == 0 and manager.participating_rank() == 0:
        torch.save([net.state_dict(), manager.state_dict()], "state.pt")
    time.sleep(0.2)
print_weights(net)
manager.shutdown()
Path(f"done{group}").touch()
while Path("exporting").exists():
    time.sleep(0.2)
