"""asynchronous.py TIMEOUT [TROUBLE]: as under NCCL, ranks issue all collectives before they wait.

Step 15 waits while the file `hold` exists. A restart ends three steps after it has resumed, but not
before step 18.
"""

import datetime
import os
import socket
import sys
import time

import torch
import torch.distributed as dist

timeout = datetime.timedelta(seconds=int(sys.argv[1]))
dist.init_process_group("gloo")
group = dist.new_group()
group._get_backend(torch.device("cpu"))._set_default_timeout(timeout)
rank = dist.get_rank()
attempt = int(os.environ["TORCHELASTIC_RESTART_COUNT"])
os.write(1, f"attempt {attempt}: rank {rank} is on {socket.gethostname()}\n".encode())
torch.manual_seed(0)
net = torch.nn.Linear(512, 512)
optimizer = torch.optim.SGD(net.parameters(), 0.1)
first = 0
if os.path.exists("state.pt"):
    first, weights = torch.load("state.pt")
    net.load_state_dict(weights)

for step in range(first + 1, max(first, 15) + 4 if attempt else 10**6):
    while step == 15 and os.path.exists("hold"):
        time.sleep(0.1)
    net(torch.full((1, 512), (rank + step % 7) / 100)).square().mean().backward()
    if step == 15 and "deadlock" in sys.argv and attempt < 2:
        dist.recv(torch.empty(1), (rank + 1) % dist.get_world_size(), group)
    for work in [dist.all_reduce(p.grad, group=group, async_op=True) for p in net.parameters()]:
        work.wait()
    optimizer.step()
    optimizer.zero_grad()
    if step % 5 == 0 and rank == 0:
        torch.save((step, net.state_dict()), "state.pt")
    time.sleep(0.1)
dist.barrier()
dist.destroy_process_group()
