"""A Trainer that is killed once: after step 14, or with `late` after its training."""

import os
import signal
import sys
import threading
from pathlib import Path

import torch
from transformers import Trainer, TrainerCallback, TrainingArguments

words = sys.argv[1:]
dtype = torch.bfloat16 if "adafactor" in words else torch.float32


class Net(torch.nn.Linear):
    def forward(self, x):
        return {"loss": (super().forward(x) - x).square().mean()}


def die_once():
    if "KILL" in os.environ and not Path("killed").exists():
        Path("killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)


class Kill(TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        if state.global_step == 14 and "deadlock" in words:
            if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0" and args.process_index == 1:
                net.register_forward_hook(lambda *_: threading.Event().wait())
        elif state.global_step == 14 and "late" not in words:
            die_once()


def train(folder, steps, saves=True):
    arguments = TrainingArguments(
        folder,
        use_cpu=True,
        max_steps=steps,
        learning_rate=float(os.environ.get("RATE", 0.01)),
        lr_scheduler_type="linear" if "only_model" in words else "constant",
        save_only_model="only_model" in words,
        optim="adafactor" if "adafactor" in words else "adamw_torch",
        save_strategy="steps" if saves else "no",
        save_steps=10,
        save_total_limit=1,
        report_to=[],
        disable_tqdm=True,
    )
    Trainer(net, arguments, train_dataset=rows, callbacks=[Kill]).train(os.environ.get("FROM"))


torch.manual_seed(0)
net = Net(8, 8, dtype=dtype)
rows = [{"x": x} for x in torch.randn(64, 8, dtype=dtype)]
if "stream" in words:
    rows = torch.utils.data.datapipes.iter.IterableWrapper(rows * 3, deepcopy=False)
if "folds" in words:  # The second one overwrites the checkpoints of the first.
    train("out/main", 10)
if "two" in words:
    train("out/first", 5, saves="saved" in words)
train(f"out/{os.getpid() if 'stamped' in words else os.environ.get('OUT', 'main')}", 22)
die_once()
Path("result").write_text(str(net.weight.tolist()))
