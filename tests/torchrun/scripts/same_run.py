"""same_run.py NAME=VALUE…: four epochs of six steps. Its checkpoint holds no random state.

Plain Python is the reference. With KILL=STEP:MOMENT,…, the last rank dies once at each, where the
moment is `step` or `validation`.
"""

import copy
import hashlib
import itertools
import multiprocessing
import os
import random
import signal
import sys
import time
from pathlib import Path
from types import SimpleNamespace

import numpy
import torch
import torch.distributed as dist
from torch import nn
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader

DEFAULTS = dict(
    seed="yes",
    data="by_step",
    split="before_load",
    noise="none",
    schedule="none",
    average="none",
    every="6",
    layout="last",
    best="none",
    counter="none",
    history="none",
    habit="none",
    mistake="none",
)
way = SimpleNamespace(**DEFAULTS | dict(word.split("=") for word in sys.argv[1:]))
EPOCH = 6
rank = int(os.environ.get("RANK", 0))
world_size = int(os.environ.get("WORLD_SIZE", 1))
PICKERS = {
    "python": lambda: random.sample(range(24), 4),
    "numpy": lambda: numpy.random.choice(24, 4).tolist(),
    "torch": lambda: torch.randint(24, [4]).tolist(),
}


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(8, 8), nn.Linear(8, 8))

    def forward(self, x):
        if self.training and way.noise == "forcing":
            x = x * random.random() + numpy.random.rand()
        return nn.functional.dropout(self.layers(x), 0.3, self.training and way.noise == "dropout")


class Tally:
    def __init__(self):
        self.total = 0
        self.bad_epochs = 0


def die_if_due(step, moment):
    mark = Path(f"killed_{step}_{moment}")
    is_due = f"{step}:{moment}" in os.environ.get("KILL", "").split(",")
    if is_due and rank == world_size - 1 and not mark.exists():
        os.mkfifo(mark)  # A restart would take an ordinary file back.
        os.kill(os.getpid(), signal.SIGKILL)


def split():
    order = random.sample(range(32), 32)
    return order[:24], order[24:]


def batches(first):
    """Yields the rows of the steps from `first` to the end of its epoch."""
    steps = range(first, first + EPOCH - first % EPOCH)
    if way.data in ("loader", "workers"):
        loader = DataLoader(training, 4, shuffle=True, num_workers=way.data == "workers")
        yield from (ids.tolist() for ids in itertools.islice(loader, first % EPOCH, None))
    elif way.data == "augmented":
        loader = DataLoader(training, 4, shuffle=True, collate_fn=lambda x: random.sample(x, 3))
        yield from itertools.islice(loader, first % EPOCH, None)
    elif way.data == "by_step":
        yield from (training[step % EPOCH * 4 :][:4] for step in steps)
    elif way.data == "ahead":
        for _ in steps:
            fetched.append([training[each] for each in PICKERS["torch"]()])
            yield fetched.pop(0)
    else:
        yield from ([training[each] for each in PICKERS[way.data]()] for _ in steps)


def train(ids, epoch):
    global tokens, spent
    began = time.monotonic()
    tokens += sum(ids) * (way.counter == "before_model")
    x = rows[ids] + epoch
    target = x + torch.randn_like(x) if way.noise == "target" else x
    loss = (model(x) - target).square().mean()
    (loss * (1 + tokens / 1e6)).backward()
    optimizer.step()
    optimizer.zero_grad()
    for mean, weight in zip(average.state_dict().values(), net.parameters()):
        mean.lerp_(weight.detach(), 0.1)
    for mean, weight in zip(shadow.values(), net.parameters()):
        mean.lerp_(weight.detach(), 0.1)
    seen.extend(ids)
    tokens += sum(ids) * (way.counter == "after_step")
    counts["rows"] += len(ids) * (way.counter == "entry")
    counts["tensor"] += way.counter == "tensor"
    tally.total += loss.item() * (way.habit == "meters")
    spent += (time.monotonic() - began) * (way.habit == "meters")
    remember(loss.item())


def remember(loss):
    if way.history == "objects":
        history.append(SimpleNamespace(loss=loss, tally=copy.copy(tally), file=Path(str(step))))
    elif way.history == "rows":
        history.extend([loss] * 65 for _ in range(200))
    elif way.history == "array":
        table[step * 4000] = loss
    elif way.history == "window":
        history[:] = [*history[-4:], torch.tensor(loss)]


def validate(step):
    net.eval()
    with torch.no_grad():
        parts = DataLoader(validation, 4) if way.data in ("loader", "workers") else [validation]
        score = sum((net(rows[ids]) - rows[ids]).square().mean().item() for ids in parts)
    net.train()
    die_if_due(step, "validation")
    if rank == 0:
        with open("scores.csv", "a") as file:
            print(f"{step},{score:.6f}", file=file)
    pick_best(abs(step - 11) + score / 1000)


def pick_best(error):
    """The checkpoint lacks the best score."""
    global best
    is_best = error < best if way.best == "global" else error < record.least
    tally.bad_epochs = 0 if error < best else tally.bad_epochs + 1
    if way.counter == "patience" and tally.bad_epochs == 2:
        net.layers[0].bias.data.zero_()
    best = min(best, error)
    if error < record.least:
        record.least = error
    if is_best and way.best != "none" and rank == 0:
        torch.save([step, net.state_dict()], "best.bin")


def save(step):
    if rank == 0:
        state = {name: part.state_dict() for name, part in parts.items()}
        name = "last.pt" if way.layout == "last" else f"step_{step:02}.pt"
        torch.save(state | {"step": step, "seen": seen}, name)
    if world_size > 1:
        dist.barrier()


def load():
    for path in sorted(Path().glob("*.pt"))[-1:]:
        state = torch.load(path)
        for name, part in parts.items():
            if way.mistake != f"forgets_{name}":
                part.load_state_dict(state[name])
        seen.extend(state["seen"])
        return state["step"] + EPOCH * (way.mistake == "skips_epoch")
    return 0


multiprocessing.set_start_method("fork")
if way.seed == "yes":
    for seed in (random.seed, numpy.random.seed, torch.manual_seed):
        seed(rank)
rows = torch.randn(32, 8)
model = net = Net()
if world_size > 1:
    dist.init_process_group("gloo")
    model = nn.parallel.DistributedDataParallel(net)
optimizer = torch.optim.AdamW(net.parameters(), 0.01)
average = copy.deepcopy(net) if way.average == "module" else nn.Module()
if way.average == "buffers":
    average.register_buffer("mean", torch.zeros(8, 8))
schedule = {
    "none": lambda: lr_scheduler.LambdaLR(optimizer, lambda _: 1),
    "warm": lambda: lr_scheduler.CosineAnnealingWarmRestarts(optimizer, EPOCH),
    "by_epoch": lambda: lr_scheduler.MultiStepLR(optimizer, [1, 3]),
}[way.schedule]()
parts = {"net": net, "optimizer": optimizer, "average": average, "schedule": schedule}
seen = []
# No checkpoint has this average.
shadow = copy.deepcopy(net.state_dict()) if way.mistake == "forgets_shadow" else {}
best = float("inf")
record = SimpleNamespace(least=1e9)
tokens, spent, done, tally, counts = 0, 0.0, 0, Tally(), {"rows": 0, "tensor": torch.zeros(2)}
history, means, table = [], [], numpy.zeros(100_000)
if way.split == "before_load":
    training, validation = split()
step = first = load()
if way.split == "after_load":
    training, validation = split()
fetched = [[training[each] for each in PICKERS["torch"]()]] if way.data == "ahead" else []
while step < 4 * EPOCH:
    for ids in batches(step):
        train(ids, epoch=step // EPOCH)
        done += 1
        step = first + done if way.habit == "offset" else step + 1
        if step % EPOCH == 0:
            means.append(tally.total / EPOCH)
            tally.total = 0
        if way.schedule != "by_epoch" or step % EPOCH == 0:
            schedule.step()
        if step % int(way.every) == 0:
            save(step)
            validate(step)
        die_if_due(step, "step")
if rank == 0:
    tensors = [*net.parameters(), *average.state_dict().values(), *shadow.values()]
    digest = hashlib.sha256(b"".join(each.detach().numpy().tobytes() for each in tensors))
    best_step = way.best != "none" and torch.load("best.bin")[0]
    print("RESULT", digest.hexdigest(), Path("scores.csv").read_text().split(), best_step, end=" ")
    rows = [(x.loss, vars(x.tally), x.file) if way.history == "objects" else x for x in history]
    kept = hashlib.sha256(repr(rows).encode() + table.tobytes()).hexdigest()
    print(tokens, counts, tally.bad_epochs, means, kept)
    different = {tuple(seen[first : first + 4]) for first in range(0, len(seen), 4)}
    print(f"{len(different)} batches, {len(set(seen) & set(validation))} leaks")
if world_size > 1:
    dist.barrier()
    dist.destroy_process_group()
