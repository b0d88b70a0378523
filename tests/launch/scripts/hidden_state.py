"""A loop of twelve steps with a counter that no restart restores. The argument says what the
counter changes, or what else goes wrong."""

import contextlib
import itertools
import os
import pathlib
import subprocess
import sys
import time

import torch

import teson

SCALE = 1.0
MODE = sys.argv[1]
os.steps_done = 0  # No restart restores a library's variable.
job = teson.join()
torch.manual_seed(0)
model = job.shard(torch.nn.Linear(4, 4))
optimizer = torch.optim.SGD(model.parameters(), 0.01)
average = torch.zeros(())
job.keep(model=model, optimizer=optimizer, average=average)


def hidden(mode):
    return os.steps_done * (mode == MODE)


def train(row):
    loss = SCALE * model(row + hidden("gradient") / 10).square().mean()
    loss.backward()
    return loss.item()


def log():
    with open("steps.log", "a") as file:
        print(step, file=file)


def get_stuck():
    """One worker waits for a child that sleeps, or spins."""
    with contextlib.suppress(FileExistsError):
        pathlib.Path("stuck").touch(exist_ok=False)
        while MODE == "spins":
            sum(range(100_000))
            time.sleep(0.1)
        subprocess.run(["sleep", "1000"], check=True)


for epoch in job.steps(range(2)):
    for step in job.steps(range(6 * epoch + 1, 6 * epoch + 7)):
        if step == 5 and MODE in ("sleeps", "spins"):
            get_stuck()
        job.accumulate(train, torch.randn(4, 4) + hidden("items") + epoch * hidden("epoch"))
        optimizer.step()
        optimizer.zero_grad()
        job.once(log)
        average.add_(1 + hidden("update"))
        os.steps_done += 1

# The test says when to end, so that a replacement cannot come too late.
for _ in job.steps(itertools.count() if "LINGERS" in os.environ else ()):
    job.accumulate(train, torch.ones(4, 4))
    optimizer.zero_grad()
    if job.once(lambda: time.sleep(0.3) or os.path.exists("end")):
        break
