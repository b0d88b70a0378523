"""many_ranks.py trainer|dcp RANKS: rank 0 adds the files that a job of so many ranks would save.

The job is killed once after its third save. A look at a missing file marks each process's start.
"""

import os
import subprocess
import sys

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from faults import strike

kind, ranks = sys.argv[1:3]
os.path.exists(f"MARK rank {os.environ['RANK']}")


def add_files(folder):
    """With relative names, so that these calls can be told from Tesón's."""
    if dist.get_rank() == 0:
        command = f"for n in $(seq 3 {ranks}); do printf 'x\\0' >other_$n; done"
        subprocess.run(command, shell=True, cwd=folder, check=True)
    dist.barrier()


def listdir(path=".", plain=os.listdir):
    """A resuming Trainer looks at every file twice on every rank. Those calls are not Tesón's."""
    is_trainer = sys._getframe(1).f_globals["__name__"] == "transformers.trainer"
    return [name for name in plain(path) if not (is_trainer and name.startswith("other_"))]


class Net(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).square().mean()}


dist.init_process_group("gloo")
torch.manual_seed(0)
model = Net(64, 64)
if kind == "dcp":
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    if done := int(*sys.argv[3:]):
        dcp.load(model.state_dict(), checkpoint_id=f"out/{done}")
    for step in range(done + 1, 18):
        dist.barrier()
        strike(step)
        optimizer.zero_grad()
        model(torch.ones(64))["loss"].backward()
        optimizer.step()
        if step % 4 == 0:
            dcp.save(model.state_dict(), checkpoint_id=f"out/{step}")
            add_files(f"out/{step}")
else:
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Others(TrainerCallback):
        def on_step_begin(self, args, state, control, **_):
            strike(state.global_step + 1)

        def on_save(self, args, state, control, **_):
            add_files(f"out/checkpoint-{state.global_step}")

    os.listdir = listdir
    options = TrainingArguments("out", max_steps=16, save_steps=4, use_cpu=True, report_to=[])
    Trainer(model, options, train_dataset=[{"x": torch.ones(64)}] * 512, callbacks=[Others]).train()
dist.barrier()
dist.destroy_process_group()
