"""A hand-written loop with Muon, EMA, batch norm and its own schedule.

Arguments: a file for its results, and then options. With `plain` it never imports Tesón.
"""

import atexit
import itertools
import json
import math
import os
import pathlib
import sys
import time
import types

import torch
from torch import nn
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

out, *options = sys.argv[1:]
if "plain" in options:
    job = types.SimpleNamespace(device="cpu", keep=lambda **_: None, steps=iter, once=lambda f: f())
    job.map = job.accumulate = lambda function, items: [function(item) for item in items]
else:
    import teson

    job = teson.join()

torch.manual_seed(1)
dtype = torch.bfloat16 if "bf16" in options else torch.float32
inputs = torch.randn(216, 16)
inputs, targets = inputs.to(dtype), (inputs @ torch.randn(16, 5)).argmax(1)
data = torch.utils.data.TensorDataset(inputs[:176], targets[:176])
# There are 22 microbatches, so an epoch has five steps of four and one of two.
loader = torch.utils.data.DataLoader(data, batch_size=8, shuffle=True)
validation = list(zip(inputs[176:].split(8), targets[176:].split(8)))

middle = nn.Linear(32, 32)
model = nn.Sequential(
    nn.Linear(16, 32, bias=False),
    nn.Identity() if "no_norm" in options else nn.BatchNorm1d(32),
    nn.GELU(),
    nn.Dropout(0.1 * ("dropout" in options)),
    middle,
    nn.GELU(),
    nn.Linear(32, 5),
).to(job.device, dtype)
middle.bias.requires_grad = False
if "flat_buffer" in options:
    middle.weight.data = (flat := torch.zeros(2048))[:1024].view(32, 32)
ema = AveragedModel(model, multi_avg_fn=get_ema_multi_avg_fn(0.9))
matrices = [each for each in model.parameters() if each.ndim == 2 and "muon" in options]
others = [each for each in model.parameters() if each.ndim < 2 or "muon" not in options]
optimizers = [torch.optim.AdamW(others)] + [torch.optim.Muon(matrices) for _ in matrices[:1]]
forward = torch.compile(model, backend="aot_eager") if "compile" in options else model
aliases = ema.state_dict() if "aliases" in options else None
history = {"losses": [], "validation": []}
job.keep(model=model, history=history)
job.keep(ema=ema)
job.keep(**({} if "unkept_optimizer" in options else {"optimizers": optimizers}))


def groups(iterable, size):
    iterator = iter(iterable)
    while group := list(itertools.islice(iterator, size)):
        yield group


def add_hook_on_first_use(module, flag):
    """As transformers does to collect hidden states and router logits."""
    if not getattr(module, flag, False):
        setattr(module, flag, True)
        module.register_forward_hook(lambda _, __, output: output / 2)


def train(batch, count):
    if "latches" in options:
        add_hook_on_first_use(middle, "is_hooked")
    with torch.autocast("cpu", enabled="autocast" in options):
        logits = forward(batch[0].to(job.device))
    loss = nn.functional.cross_entropy(logits.float(), batch[1].to(job.device)) / count
    twice = "late_backward" in options and len(history["losses"]) == 3
    loss.backward(retain_graph=twice)
    if twice:
        loss.backward()
    if "discards" in options:
        model.zero_grad()
    return object() if "no_data" in options else loss.item()


@torch.no_grad()
def evaluate(batch):
    fault = pathlib.Path(out + ".killed")
    if "dies_in_map" in options and batch is validation[3] and history["losses"]:
        if not fault.exists():
            fault.touch()
            os.kill(os.getpid(), 9)
    logits = ema.eval()(batch[0].to(job.device))
    return nn.functional.cross_entropy(logits.float(), batch[1].to(job.device)).item()


def append_line():
    with open(out + ".log", "a") as file:
        print(len(history["losses"]), file=file)


def wait_unless_all_train():
    last = (pathlib.Path(os.environ["RUN_DIR"]) / "metrics.jsonl").read_text().splitlines()[-1]
    time.sleep(json.loads(last)["replicas"] < int(os.environ["REPLICAS"]))


history["validation"].append(sum(job.map(evaluate, validation)))
os.count = 0  # No restart restores a library's variable.
if "leaves_a_note" in options:
    note = open(out + ".note", "a")  # noqa: SIM115
    atexit.register(note.write, "left\n")
for epoch in job.steps(range(int(os.environ.get("EPOCHS", "3")))):
    for batches in job.steps(groups(loader, 4)):
        step = os.count if "unkept_count" in options else len(history["losses"])
        os.count += 1
        for group in (group for each in optimizers for group in each.param_groups):
            group["lr"] = 0.01 * (1 + math.cos(step / 6))
        if "own_items" in options and step == 2:
            batches[0][0].add_(os.getpid())
        if "diverges" in options and step == 5:
            batches[0][0].fill_(math.nan)
        # While a replica is missing, the others are slow enough for it to find them at work.
        if "waits" in options and step > 4:
            job.once(wait_unless_all_train)
        if "latches" in options:
            add_hook_on_first_use(model[0], "_is_hooked")
        count = len(batches)
        losses = job.accumulate(lambda batch, count=count: train(batch, count), batches)
        nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        for optimizer in optimizers:
            optimizer.step()
            optimizer.zero_grad()
        ema.update_parameters(model)
        history["losses"].append(sum(losses))
        print(f"after step {len(history['losses'])} of epoch {epoch}")
        job.once(append_line)
        if "own_branch" in options and job.once(os.getpid) == os.getpid():
            job.map(evaluate, validation)
        if "writes_once" in options:
            job.once(lambda: middle.weight.data.mul_(0.5).numel())
        if "raises" in options and step == 2:
            raise ZeroDivisionError("the script's own")
    history["validation"].append(sum(job.map(evaluate, validation)))

job.once(lambda: pathlib.Path(out).write_text(json.dumps(history)))
