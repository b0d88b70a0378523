"""A plain DDP loop for bench_failures.py, whose passes sleep as if a GPU computed.

    sleeping_loop.py FOLDER SAVE_STEPS PASS_SECONDS SAVE_SECONDS

Its checkpoint is padded to take SAVE_SECONDS at 50 MB/s. Each worker notes in FOLDER/times when
each of its steps has ended.
"""

# mypy: allow-untyped-calls
from __future__ import annotations

import os
import sys
import time

import torch

import teson

folder, save_steps, pass_seconds, save_seconds = sys.argv[1:]
checkpoint = f"{folder}/out/state.pt"
padding = torch.zeros(int(50e6 * float(save_seconds)), dtype=torch.uint8)

torch.distributed.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(64, 64))
optimizer = torch.optim.AdamW(model.parameters())
done = 0
if os.path.exists(checkpoint):
    done, weights, moments, _ = torch.load(checkpoint)
    model.load_state_dict(weights)
    optimizer.load_state_dict(moments)

for step in range(done + 1, 10**6):
    x = torch.randn(8, 64, generator=torch.Generator().manual_seed(step))
    loss = (model(x) - x).square().mean()
    time.sleep(float(pass_seconds))
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    with open(f"{folder}/times", "a") as times:
        print(step, time.monotonic(), os.getpid(), file=times)
    # The first save is as in a job that is under way.
    if step == 1 or step % int(save_steps) == 0 or teson.should_save():
        if torch.distributed.get_rank() == 0:
            state = step, model.state_dict(), optimizer.state_dict(), padding
            torch.save(state, f"{checkpoint}.new")
            os.replace(f"{checkpoint}.new", checkpoint)
        torch.distributed.barrier()
