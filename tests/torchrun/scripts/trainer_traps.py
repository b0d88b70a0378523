"""trainer_traps.py CASE FOLDER: Trainer scripts that resume correctly under torchrun, and that a
careless snapshot would change. Five steps make an epoch. Each prints all that its user could see.

With KILL_AFTER=N, the first attempt dies once the run has a snapshot of step N or later. The shell
command SABOTAGE then runs in that snapshot's folder.
"""

import contextlib
import functools
import json
import os
import pathlib
import subprocess
import sys
import time

import torch
from faults import kill, print_weights
from torch import nn
from transformers import Trainer, TrainerCallback, TrainingArguments
from transformers.trainer_utils import get_last_checkpoint

case, out = sys.argv[1:]
torch.manual_seed(0)
rows = [{"x": x, "labels": x.sin()} for x in torch.randn(20, 16)]
is_first_attempt = os.environ["TORCHELASTIC_RESTART_COUNT"] == "0"
# As in transformers' own examples.
last = get_last_checkpoint(out) if os.path.isdir(out) else None
assert last or not os.path.isdir(out) or not os.listdir(out), "the output folder is not empty"


class Net(nn.Linear):
    def forward(self, x, labels):
        return {"loss": (super().forward(nn.functional.dropout(x)) - labels).square().mean()}


def fall_silent():
    """Its connections break some seconds before its death is seen, as those of a lost host do."""
    for descriptor in range(3, 1024):  # Gloo's thread would abort if they were closed under it.
        with contextlib.suppress(OSError):
            os.set_inheritable(descriptor, False)
    os.execvp("sh", ["sh", "-c", "sleep 3; kill -9 $$"])


def newest_snapshot():
    lines = pathlib.Path("run/fingerprints.jsonl").read_text().split("\n")[:-1]
    return [json.loads(line) for line in lines if '"snapshot"' in line][-1]


def save_within_quota(*args, **keywords):
    """There is no room for a checkpoint beside the snapshot that its first file has met."""
    if trainer.control.should_save and os.path.exists(snapshot_at_first_save()):
        raise RuntimeError("No space left")
    plain_save(*args, **keywords)


@functools.cache
def snapshot_at_first_save():
    return newest_snapshot()["snapshot"]


class Faults(TrainerCallback):
    def on_step_begin(self, args, state, control, **_):
        if "KILL_AFTER" not in os.environ or not is_first_attempt:
            return
        time.sleep(0.2)
        snapshot = newest_snapshot()
        is_due = snapshot["snapshot_step"] >= int(os.environ["KILL_AFTER"])
        if state.is_world_process_zero and (
            is_due or (state.global_step == 55 and case != "quota")
        ):
            if is_due:
                sabotage = os.environ.get("SABOTAGE", "")
                subprocess.run(sabotage, shell=True, cwd=snapshot["snapshot"], check=True)
            kill()


class Tally(TrainerCallback):
    """No checkpoint holds its state."""

    def __init__(self):
        self.steps = 0
        self.rates = []

    def on_step_end(self, args, state, control, optimizer, **_):
        self.steps += 1
        self.rates.append(optimizer.param_groups[0]["lr"])


class Average(TrainerCallback):
    def on_train_begin(self, args, state, control, **_):
        if last:
            average.load_state_dict(torch.load(f"{last}/average.pt"))

    def on_step_end(self, args, state, control, **_):
        average.weight.data.lerp_(net.weight.data, 0.1)
        if case == "hidden_average" and control.should_save:
            self.save(args, state, control)

    def save(self, args, state, control, **_):
        if state.is_world_process_zero:
            os.makedirs(folder := f"{out}/checkpoint-{state.global_step}", exist_ok=True)
            torch.save(average.state_dict(), f"{folder}/average.pt")

    if case == "average":
        on_save = save


net = Net(16, 16)
average = Net(16, 16)
options = {"eval_strategy": "epoch"}
if case == "best":
    options = {"eval_strategy": "steps", "eval_steps": 1, "load_best_model_at_end": True}
if case == "unsaveable":  # safetensors refuses tensors that share their memory.
    net.tied = net.weight
    options["save_strategy"] = "no"
if case == "shuffle":
    options["save_strategy"] = "epoch"
    rows = [{"x": x, "labels": x.sin()} for x in torch.randn(80, 16)]
if case == "quota" and "KILL_AFTER" in os.environ:
    plain_save = torch.serialization._save
    torch.serialization._save = save_within_quota
arguments = TrainingArguments(
    out,
    max_steps=60,
    save_steps=29,
    per_device_train_batch_size=2,
    learning_rate=0.01,
    use_cpu=True,
    ddp_backend="gloo",
    disable_tqdm=True,
    report_to=[],
    **options,
)
callbacks = [Faults, Average] if "average" in case else [Faults]
callbacks.append(tally := Tally())
trainer = Trainer(net, arguments, train_dataset=rows, eval_dataset=rows[:4], callbacks=callbacks)
if case == "best":  # Each step is the best so far, up to one that has no checkpoint.
    arguments.metric_for_best_model = "distance"
    trainer.evaluate = lambda **_: {"eval_distance": abs(trainer.state.global_step - 50)}
if case == "lost_peer" and is_first_attempt and os.environ["RANK"] == "1":
    trainer.store_flos = fall_silent  # the first collective of a save
if case == "shuffle":  # It draws from the global generator, as the epoch begins.
    sampler = torch.utils.data.SubsetRandomSampler(range(len(rows)))
    trainer._get_train_sampler = lambda *_: sampler
trainer.train(last)
if "KILL_AT_END" in os.environ and is_first_attempt:
    time.sleep(1)
    kill()
print_weights(average if "average" in case else net)
if trainer.is_world_process_zero():
    evaluated = [each["step"] for each in trainer.state.log_history if "eval_loss" in each]
    best = os.path.relpath(trainer.state.best_model_checkpoint or out, out)
    files = sorted(str(each.relative_to(out)) for each in pathlib.Path(out).rglob("*"))
    print(f"result: evaluated {evaluated}, best {best}, {vars(tally)}, files {files}")
torch.distributed.barrier()
torch.distributed.destroy_process_group()
