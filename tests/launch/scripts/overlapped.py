"""A gradient of several all-reduce rounds. The backward pass waits for the whole device."""

import torch

import teson

job = teson.join()
model = torch.nn.Sequential(*(torch.nn.Linear(512, 512) for _ in range(8))).to(job.device)
job.keep(model=model, optimizer=(optimizer := torch.optim.SGD(model.parameters(), 0.1)))


def compute(batch):
    hidden = model[0](batch.to(job.device))
    hidden.register_hook(lambda _: torch.accelerator.synchronize())
    (loss := model[1:](hidden).sin().mean()).backward()
    return loss.item()


for _ in job.steps(range(6)):
    job.accumulate(compute, torch.randn(6, 2, 512))
    optimizer.step()
    optimizer.zero_grad()
