"""Gives sharded weights to a kernel that reads them by address, as Triton's launcher does."""

import torch
from triton.runtime.jit import KernelInterface

import teson
from teson.common.devices import tensor_at


class Sum(KernelInterface):
    def run(self, weight, **_):
        return float(tensor_at(weight.data_ptr(), len(weight), weight.dtype, weight.device).sum())


job = teson.join()
model = torch.nn.ParameterList(torch.full([1 << 16], float(n)) for n in range(32))
job.keep(model=job.shard(model.to(job.device)))


def train(_):
    before = torch.cuda.memory_allocated()
    assert [Sum()[1,](each) for each in model] == [n << 16 for n in range(32)]
    assert torch.cuda.memory_allocated() - before < 4 * model[0].nbytes
    model[0].sum().backward()


for _ in job.steps(range(2)):
    job.accumulate(train, range(2))
