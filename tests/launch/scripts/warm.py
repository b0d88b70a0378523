"""Trains 40 steps. They take longer and longer while the file `slow` exists."""

import os
import time

os.environ["TORCH_CPP_LOG_LEVEL"] = "ERROR"
import numpy
import torch

import teson

job = teson.join()
print("WORKER", os.getpid(), os.environ["TESON_WORKER_RANK"], os.environ["CUDA_VISIBLE_DEVICES"])
scale = numpy.random.rand() + torch.rand(()).item()  # It sets no seed.
model = job.shard(torch.nn.Linear(4, 4).to(job.device))
job.keep(model=model, optimizer=(optimizer := torch.optim.SGD(model.parameters(), 0.1)))
for step in job.steps(range(40)):
    deadline = time.monotonic() + step
    while os.path.exists("slow") and time.monotonic() < deadline:
        time.sleep(0.05)
    job.accumulate(
        lambda x: model(x.to(job.device)).sin().sum().backward(), scale * torch.randn(4, 4)
    )
    optimizer.step()
    optimizer.zero_grad()
