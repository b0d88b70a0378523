"""An Accelerate loop that accumulates gradients, keeps two checkpoints and resumes within an epoch.

teson torchrun --resume='--load {out/step_*}' --nproc-per-node 2 with_accelerate.py
"""

# mypy: disable-error-code="import-untyped, import-not-found"

import argparse
import math
import shutil
from pathlib import Path

import torch
from accelerate import Accelerator, DataLoaderConfiguration
from accelerate.utils import set_seed
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

EPOCHS = 2
ACCUMULATION = 2

parser = argparse.ArgumentParser()
parser.add_argument("--load", help="the checkpoint to resume from")
args = parser.parse_args()

set_seed(0)
accelerator = Accelerator(
    cpu=not torch.cuda.is_available(),
    gradient_accumulation_steps=ACCUMULATION,
    # The seedable sampler's order depends only on the seed and the epoch.
    dataloader_config=DataLoaderConfiguration(use_seedable_sampler=True),
)
samples = torch.randn(4096, 16)
loader = DataLoader(
    TensorDataset(samples, samples.sin()),
    # With a constant global batch, the step gives the position in the data at any world size.
    batch_size=64 // accelerator.num_processes,
    shuffle=True,
    # Otherwise the loader draws from the random state that load_state has restored.
    generator=torch.Generator(),
)
model = nn.Sequential(nn.Linear(16, 64), nn.Dropout(0.1), nn.GELU(), nn.Linear(64, 16))
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
model, optimizer, loader = accelerator.prepare(model, optimizer, loader)

# A scheduler that goes through `prepare` would advance once for each process.
steps_per_epoch = math.ceil(len(loader) / ACCUMULATION)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, EPOCHS * steps_per_epoch)
accelerator.register_for_checkpointing(scheduler)


def step_of(checkpoint: Path) -> int:
    return int(checkpoint.name.removeprefix("step_"))


def save(step: int) -> None:
    accelerator.save_state(f"out/step_{step}")  # on every process
    accelerator.wait_for_everyone()
    if accelerator.is_main_process:
        for old in sorted(Path("out").glob("step_*"), key=step_of)[:-2]:
            shutil.rmtree(old)


step = 0
if args.load:
    accelerator.load_state(args.load, map_location="cpu")
    step = step_of(Path(args.load))

for epoch in range(step // steps_per_epoch, EPOCHS):
    loader.set_epoch(epoch)
    used_batches = step % steps_per_epoch * ACCUMULATION
    for inputs, targets in accelerator.skip_first_batches(loader, used_batches):
        with accelerator.accumulate(model):
            loss = nn.functional.mse_loss(model(inputs), targets)
            accelerator.backward(loss)
            optimizer.step()
            optimizer.zero_grad()
        if not accelerator.sync_gradients:
            continue
        scheduler.step()
        step += 1
        if step % 20 == 0:
            accelerator.print(f"step {step}: loss {loss.item():.4f}")
            save(step)

accelerator.end_training()
