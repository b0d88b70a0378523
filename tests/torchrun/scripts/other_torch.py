"""other_torch.py CHANGE...: trains three steps with a torch that differs from the known ones."""

import sys

import torch
import torch.distributed as dist


class Loopback(dist.ProcessGroup):
    """A backend of another vendor."""


if "backend" in sys.argv:
    dist.Backend.register_backend("loopback", lambda _, *place: Loopback(*place[:2]), devices="cpu")
if "counts" in sys.argv:
    del dist.ProcessGroup._get_sequence_number_for_group
if "recorder" in sys.argv:
    del torch._C._distributed_c10d._dump_fr_trace

dist.init_process_group("gloo")
if "backend" in sys.argv:
    dist.new_group(backend="loopback")
net = torch.nn.Linear(2, 2)
optimizer = torch.optim.SGD(net.parameters(), 0.1)
for _ in range(3):
    net(torch.ones(1, 2)).sum().backward()
    optimizer.step()
dist.barrier()
