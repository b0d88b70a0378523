"""mmengine's Runner for 25 steps, with a save after every tenth. It resumes with `--resume`."""

import os
import sys

import shims
import torch
from mmengine.model import BaseModel
from mmengine.runner import Runner
from torch import nn


class Net(BaseModel):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(16, 32), nn.ReLU(), nn.Linear(32, 16))

    def forward(self, x, mode):
        return {"loss": (self.layers(x) - x.sin()).square().mean()}


os.environ["TORCH_FORCE_NO_WEIGHTS_ONLY_LOAD"] = "1"  # Its checkpoints hold its own classes.
shims.cuda_to_cpu()
shims.kill_at_step(13)
torch.manual_seed(0)
Runner(
    model=Net(),
    work_dir="out",
    train_dataloader={
        "dataset": [{"x": x} for x in torch.randn(200, 16)],
        "batch_size": 4,
        "sampler": {"type": "InfiniteSampler"},
        "collate_fn": {"type": "default_collate"},
    },
    train_cfg={"by_epoch": False, "max_iters": 25},
    optim_wrapper={"optimizer": {"type": "AdamW"}},
    default_hooks={"checkpoint": {"type": "CheckpointHook", "by_epoch": False, "interval": 10}},
    log_processor={"by_epoch": False},
    randomness={"seed": 0},
    launcher="pytorch",
    resume="--resume" in sys.argv,
).train()
