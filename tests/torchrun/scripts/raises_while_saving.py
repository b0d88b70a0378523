"""Rank 1 raises while all ranks still write an asynchronous checkpoint."""

import time

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp


class SlowWriter(dcp.FileSystemWriter):
    def write_data(self, *args):
        end = time.monotonic() + 4
        while time.monotonic() < end:
            sum(range(10**5))
        return super().write_data(*args)


dist.init_process_group("gloo")
group = dist.new_group()
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for step in range(1, 4):
    model(torch.ones(4)).sum().backward()
    optimizer.step()
    if step == 2:
        dcp.async_save(model.state_dict(), storage_writer=SlowWriter("out"), process_group=group)
        time.sleep(1)
        if dist.get_rank() == 1:
            raise ValueError("a planted bug")
