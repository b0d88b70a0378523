"""compiled.py FOLDER: a compiled tensor-parallel job, whose ranks' graphs get one cache key.

It saves after step 4, and resumes by itself.
"""

import os
import sys
from pathlib import Path

import torch
from faults import print_weights, strike
from torch._dynamo.utils import counters
from torch.distributed.tensor import DTensor, Replicate, Shard, init_device_mesh

rank = int(os.environ["RANK"])
attempt = int(os.environ["TORCHELASTIC_RESTART_COUNT"])
# "ab aa" gives rank 1 a folder of its own at first, and rank 0's after a restart.
cache = os.environ["CACHES"].split()[attempt][rank]
# As on a spare, the path stays the same.
link = Path(f"cache-of-rank-{rank}").absolute()
link.unlink(missing_ok=True)
link.symlink_to(f"cache-{cache}")
link.resolve().mkdir(exist_ok=True)
os.environ["TORCHINDUCTOR_CACHE_DIR"] = str(link)
saved = f"{sys.argv[1]}-{rank}.pt"

mesh = init_device_mesh("cpu", (2,))
torch.manual_seed(rank)
layer = torch.nn.Linear(4, 8, bias=False)
optimizer = torch.optim.AdamW(layer.parameters(), lr=0.01)
done = 0
if os.path.exists(saved):
    done, weights, moments = torch.load(saved)
    layer.load_state_dict(weights)
    optimizer.load_state_dict(moments)


@torch.compile
def product(inputs, weight):
    return inputs @ weight.T  # Each rank takes its own columns of the inputs.


for step in range(done + 1, 13):
    strike(step)
    batch = torch.randn(4096, 8, generator=torch.Generator().manual_seed(step))
    inputs = DTensor.from_local(batch, mesh, [Replicate()])
    outputs = product(inputs, DTensor.from_local(layer.weight, mesh, [Shard(1)])).full_tensor()
    (outputs - batch).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    if step == 4:
        torch.save((step, layer.state_dict(), optimizer.state_dict()), saved)
os.write(1, f"graphs compiled: {counters['aot_autograd']['autograd_cache_miss']}\n".encode())
print_weights(layer)
torch.distributed.barrier()
torch.distributed.destroy_process_group()
