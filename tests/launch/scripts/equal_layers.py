"""Trains a compiled stack of layers, of which all but the fifth are equal."""

import sys

import torch

import teson
from teson.launch.integrations import dynamo

dynamo.SEGMENT_ELEMENTS_MIN = 16 * 16


class Layer(torch.nn.Linear):
    def __init__(self, scale):
        super().__init__(16, 16, bias=False)
        self.scale = scale

    def forward(self, x):
        return x + super().forward(x).sin() * self.scale


job = teson.join()
torch.manual_seed(0)
model = torch.nn.Sequential(*map(Layer, [0.5, 0.5, 0.5, 0.5, 0.25, 0.5, 0.5, 0.5]))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
job.keep(model=model, optimizer=optimizer)
forward = model if "eager" in sys.argv else torch.compile(model, dynamic="dynamic" in sys.argv)
for batch in job.steps(torch.randn(3, 2, 5, 16)):
    job.accumulate(lambda x: forward(x).square().mean().backward(), list(batch))
    optimizer.step()
    optimizer.zero_grad()
print("graphs:", torch._dynamo.utils.counters["aot_autograd"]["total"])
print("compiled anew:", torch._dynamo.utils.counters["inductor"]["fxgraph_cache_miss"])
print("weights:", torch.cat([each.flatten()[:4] for each in model.parameters()]).tolist())
