"""What research scripts do around a Trainer. The arguments choose it, or name a job file."""

import json
import os
import pathlib
import shutil
import sys

import torch
import transformers
from tiny_trainer import make

kinds = sys.argv[1:]
settings = {"gradient_accumulation_steps": 2, "eval_strategy": "no", "save_only_model": True}
if kinds[0].endswith(".json"):
    settings |= json.loads(pathlib.Path(kinds[0]).read_text())
if "refuses" in kinds and os.path.isdir("out"):
    raise ValueError("the output folder is in use")
shutil.rmtree("out", ignore_errors=True)
os.mkdir("out")
pathlib.Path("out/saves").write_text("step\n")


class Meter:
    def __init__(self):
        self.count, self.total, self.last = 0, torch.zeros(()), None

    def __call__(self, module, _, output):
        self.count += 1
        self.total += output["loss"].detach()
        self.last = output["loss"].item()
        if "warms_up" in kinds and self.count > 13:
            output["loss"] = output["loss"] * 2


class Subset(torch.utils.data.Dataset):
    def __init__(self, rows):
        self.rows, self.chosen = rows, list(range(16))

    def __len__(self):
        return 16

    def __getitem__(self, index):
        return self.rows[self.chosen[index]]


class Steering(transformers.TrainerCallback):
    def on_epoch_end(self, args, state, control, **_):
        data.chosen = [index + state.global_step for index in data.chosen]

    def on_save(self, args, state, control, lr_scheduler, **_):
        if "steers" in kinds:
            lr_scheduler.base_lrs = [rate / 2 for rate in lr_scheduler.base_lrs]
        with open("out/saves", "a") as file:
            print(state.global_step, file=file)


def shrink(anything):
    anything.bfloat16().float()


def train(anything):
    anything.train()


scores, meter = [], Meter()
for fold in range(1 + ("folds" in kinds)):
    fitter = make([Steering()], **settings)
    fitter.train_dataset = data = Subset(fitter.train_dataset[fold:])
    net = fitter.model
    net.register_forward_hook(meter)
    if fitter.args.process_index == 0:
        net.half().float()
    if "guards" in kinds and fitter.args.process_index == 0:
        shrink(net)
    if "guards" not in kinds or fitter.args.process_index == 0:
        train(fitter)
    fitter.evaluate(data)
    scores.append(net[0].weight.sum().item())
    torch.save(scores[-1], f"out/fold{fold}.pt")

result = {
    "files": sorted(os.listdir("out")),
    "saves": pathlib.Path("out/saves").read_text(),
    "first score": scores[0],
    "last score": scores[-1],
    "first file": torch.load("out/fold0.pt") if fold else None,
    "count": meter.count,
    "total": meter.total.item(),
    "last": meter.last,
    "rate": fitter.lr_scheduler.base_lrs[0],
}
print("RESULT", json.dumps(result))
