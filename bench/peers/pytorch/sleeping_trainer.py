"""An ordinary Trainer script for bench_failures.py, whose passes sleep as if a GPU computed.

    sleeping_trainer.py FOLDER SAVE_STEPS PASS_SECONDS

Its checkpoint has 100 MB. Each worker notes in FOLDER/times when each of its steps has ended.
"""

# mypy: allow-untyped-calls
from __future__ import annotations

import glob
import os
import sys
import time
from typing import Any

import torch
import transformers

folder, save_steps, pass_seconds = sys.argv[1:]


class Sleeper(torch.nn.Linear):
    def forward(self, x: torch.Tensor) -> Any:
        time.sleep(float(pass_seconds))
        return {"loss": (super().forward(x) - x).square().mean()}


class Clock(transformers.TrainerCallback):
    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        control.should_save |= state.global_step == 1  # as in a job that is under way
        with open(f"{folder}/times", "a") as times:
            print(state.global_step, time.monotonic(), os.getpid(), file=times)


transformers.set_seed(0)
out = f"{folder}/out"
arguments = transformers.TrainingArguments(
    out,
    use_cpu=True,
    per_device_train_batch_size=1,
    save_steps=int(save_steps),
    save_total_limit=2,
    ddp_find_unused_parameters=False,
    disable_tqdm=True,
    report_to="none",
)
rows = [{"x": x} for x in torch.randn(2000, 2880)]
model = Sleeper(2880, 2880)
trainer = transformers.Trainer(model, arguments, train_dataset=rows, callbacks=[Clock()])
# With get_last_checkpoint, a kill during a save would fail every later start under torchrun.
complete = sorted(glob.glob(f"{out}/checkpoint-*/trainer_state.json"), key=os.path.getmtime)
trainer.train(os.path.dirname(complete[-1]) if complete else None)
