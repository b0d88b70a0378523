"""hung_gpu.py BACKEND [--checkpoint PATH]: DDP on mock GPUs, whose last one hangs in step 8.

The script saves after step 5, and a restart trains to step 10.
"""

import ctypes
import os
import sys

import torch
import torch.distributed as dist

torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group(sys.argv[1])
torch.manual_seed(0)
net = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(16, 4).cuda())
optimizer = torch.optim.SGD(net.parameters(), 0.1)
first = 0
if "--checkpoint" in sys.argv:
    first, weights = torch.load(sys.argv[-1])
    net.load_state_dict(weights)

for step in range(first + 1, 11):
    loss = net(torch.full((1, 16), (dist.get_rank() + step) / 10).cuda()).square().mean()
    if step == 8 and not first and dist.get_rank() == dist.get_world_size() - 1:
        ctypes.CDLL(None).mock_hang_gpu()
    loss.backward()
    print(f"step {step}: loss {loss.item()}")  # The host spins here until its GPU has finished.
    optimizer.step()
    optimizer.zero_grad()
    if step == 5 and dist.get_rank() == 0:
        torch.save((step, net.state_dict()), "state.pt")
dist.barrier()
dist.destroy_process_group()
