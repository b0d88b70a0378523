"""Guards around a hand-written loop whose blocks leave state, or hold a lock of their own."""

import fcntl
import os
import shutil
import time

import torch
import yaml

import teson

rank = int(os.environ.get("RANK", 0))
folder = f"saved/{time.time_ns()}"
if rank == 0:
    os.makedirs(folder)
with open("lock", "w") as lock:
    fcntl.lockf(lock, fcntl.LOCK_EX)
    if rank == 0:
        shutil.rmtree("logs", ignore_errors=True)
        os.makedirs("logs")
        log = open("logs/steps", "w", buffering=1)
job = teson.join()
model = job.shard(torch.nn.Linear(4, 4))
optimizer, seen = torch.optim.SGD(model.parameters(), 0.1), {"last": -1, "rank": rank}
job.keep(model=model, optimizer=optimizer, seen=seen)
for step in job.steps(range(6)):
    job.accumulate(lambda x: model(x).square().mean().backward(), torch.randn(4, 3, 4))
    optimizer.step(), optimizer.zero_grad()
    if rank == 0 and step > seen["last"]:
        seen["last"] = step
        print(step, file=log)
if rank == 0:
    torch.save({"rank": rank, "model": model.state_dict()}, f"{folder}/model.pt")
    assert torch.load(f"{folder}/model.pt")["rank"] == 0
assert yaml.safe_dump({"rank": rank}) == "rank: 0\n"
