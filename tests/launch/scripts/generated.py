"""Writes hand-written loops that combine kinds of state, by seed.

`python generated.py FIRST COUNT` restarts so many at random steps, and compares them with plain
`python`. Consecutive seeds go through every kind.
"""

import importlib.util
import pathlib
import random
import sys
import textwrap

HEAD = """
import collections, hashlib, itertools, random, types, numpy, torch, teson
from torch import nn
from torch.optim import lr_scheduler as schedules, swa_utils
from torch.utils import data

class Noisy(data.Dataset):
    def __init__(self, rows, draw): self.rows, self.draw = rows, draw
    def __len__(self): return len(self.rows)
    def __getitem__(self, i): return self.rows[i] + self.draw.random() / 10

class Stream(data.IterableDataset):
    def __init__(self, rows): self.rows, self.passes = rows, 0
    def __iter__(self):
        self.passes += 1
        return iter(self.rows.roll(self.passes, 0))

class Reshuffling(data.Sampler):
    def __init__(self): self.order, self.draw = list(range(24)), random.Random(1)
    def __len__(self): return 24
    def __iter__(self):
        self.draw.shuffle(self.order)
        return iter(self.order)

class Collator:
    def __init__(self): self.calls, self.draw = 0, None
    def __call__(self, samples):
        self.calls, self.draw = self.calls + 1, self.draw or numpy.random.default_rng(2)
        return torch.stack(samples) * (1 + self.calls / 50) + self.draw.random()

def forever(loader):
    while True:
        yield from loader

def counter():
    count = 0
    def advance():
        nonlocal count
        count += 1
        return count
    return advance
"""
MAIN = """
torch.multiprocessing.set_start_method("fork", force=True)
job = teson.join()
torch.manual_seed(0), random.seed(0), numpy.random.seed(0)
rows, outputs, clock = torch.randn(24, 4), [], dict(step=0)
layers = nn.Linear(4, 6), nn.BatchNorm1d(6), nn.Dropout(0.1), nn.Tanh(), nn.Linear(6, 4)
model = nn.Sequential(*layers)
{model}
model = job.shard(model)
optimizer = torch.optim.{optimizer}([p for p in model.parameters() if p.ndim == 2], lr=0.02)
scheduler = schedules.{scheduler}
scaler = torch.amp.GradScaler("cpu", growth_interval=5, enabled={scales})
loader = {loader}
job.keep(model=model, optimizer=optimizer, scheduler=scheduler, scaler=scaler, clock=clock)
{setup}
def item(x):
    value = (model(x) - x.flip(1)).square().mean()
    scaler.scale(value).backward()
    return value.item()
def gradient(x):
    model.zero_grad()
    return sum(job.accumulate(item, x.chunk(2)))
{loop}
outputs += model.state_dict().values()
print("RESULT", hashlib.sha256(repr([x.tolist() for x in outputs]).encode()).hexdigest())
"""
STEP = """
if isinstance(optimizer, torch.optim.LBFGS):
    optimizer.param_groups[0]["max_iter"] = 2
    loss = optimizer.step(lambda: gradient(batch))
else:
    loss = gradient(batch)
    scaler.step(optimizer), scaler.update()
scheduler.step(*[loss] * isinstance(scheduler, schedules.ReduceLROnPlateau))
clock["step"] += 1
"""
# SparseAdam needs another model: alone_checks.py has it.
OPTIMIZERS = (
    "ASGD Adadelta Adafactor Adagrad Adam AdamW Adamax LBFGS Muon NAdam RAdam RMSprop Rprop SGD"
)
TWO = "[schedules.ConstantLR(optimizer), schedules.ExponentialLR(optimizer, 0.9)]"
SCHEDULERS = [
    f"ChainedScheduler({TWO})",
    f"SequentialLR(optimizer, {TWO}, [7])",
    "ConstantLR(optimizer)",
    "CosineAnnealingLR(optimizer, 30)",
    "CosineAnnealingWarmRestarts(optimizer, 4, 2)",
    "CyclicLR(optimizer, 0.01, 0.03, 4, cycle_momentum=False)",
    "ExponentialLR(optimizer, 0.9)",
    "LambdaLR(optimizer, lambda n: 1 / (1 + n))",
    "LinearLR(optimizer)",
    "MultiStepLR(optimizer, [5, 15])",
    "MultiplicativeLR(optimizer, lambda n: 0.9)",
    "OneCycleLR(optimizer, 0.03, 99, cycle_momentum=False)",
    "PolynomialLR(optimizer, 30)",
    "ReduceLROnPlateau(optimizer, factor=0.7, patience=1)",
    "StepLR(optimizer, 4, 0.7)",
]
MODELS = [
    "",
    "nn.utils.parametrizations.spectral_norm(model[0])",
    "nn.utils.parametrizations.weight_norm(model[4])",
    "nn.utils.spectral_norm(model[4])",
    "nn.utils.parametrizations.orthogonal(model[0])",
]
PERSISTENT = "num_workers=1, persistent_workers=True"
LOADERS = [
    f"data.DataLoader({arguments}, batch_size=4)"
    for arguments in (
        "rows, shuffle=True",
        "rows, shuffle=True, generator=torch.Generator().manual_seed(1)",
        "rows, sampler=Reshuffling()",
        "rows, sampler=data.WeightedRandomSampler(range(24), 24), collate_fn=Collator()",
        "Noisy(rows, random), shuffle=True",
        "Noisy(rows, random.Random(3))",
        "Noisy(rows, numpy.random), shuffle=True, num_workers=1",
        f"Noisy(rows, random), shuffle=True, collate_fn=Collator(), {PERSISTENT}",
        "Stream(rows)",
        f"Stream(rows), {PERSISTENT}",
    )
]
STATEFUL = "__import__('torchdata.stateful_dataloader').stateful_dataloader.StatefulDataLoader"
if importlib.util.find_spec("torchdata"):
    LOADERS += [
        f"{STATEFUL}(Noisy(rows, random), 4, True)",
        f"{STATEFUL}(rows, 4, True); job.keep(loader=loader)",
        f"{STATEFUL}(rows, 4, True, num_workers=1); job.keep(loader=loader)",
    ]
EPOCHS, STEPS = "for epoch in job.steps(range(4)):\n", "for _ in job.steps(range(24)):\n"
LOOPS = [
    EPOCHS + " for batch in job.steps(loader):\n  BODY",
    EPOCHS + " for n, batch in job.steps(enumerate(loader)):\n  BODY",
    EPOCHS + " order = torch.randperm(24)\n for n in job.steps(range(6)):\n"
    "  batch = rows[order[n::6]]\n  BODY",
    EPOCHS + " batches = iter(loader)\n for _ in job.steps(range(5)):\n"
    "  batch = next(batches)\n  BODY",
    "for epoch in range(4):\n for n, batch in job.steps(enumerate(loader)):\n  BODY\n"
    " outputs.append(torch.tensor(loss / n))",
    "for batch in job.steps(itertools.islice(forever(loader), 24)):\n  BODY",
    "batches = forever(loader)\n" + STEPS + "  batch = next(batches)\n  BODY",
    "batches = itertools.cycle(loader)\n" + STEPS + "  batch = next(batches)\n  BODY",
    "batches = iter(rows.repeat(4, 1))\n" + STEPS + "  batch = torch.stack("
    "list(itertools.islice(batches, 4)))\n  BODY",
    "batches = iter(loader)\n" + STEPS + "  try:\n   batch = next(batches)\n"
    "  except StopIteration:\n   batches = iter(loader)\n   batch = next(batches)\n  BODY",
    EPOCHS + " for batch in job.steps(loader):\n  BODY\n"
    " clock['sum'] = clock.get('sum', 0) + sum(job.map(torch.sum, loader))\n"
    "outputs.append(clock['sum'])",
]
# Each has its set-up, its line in the loop, and the variable to keep, if any.
STATES = [
    ("", "batch = batch + torch.rand(1) + random.random()", None),
    ("noise = numpy.random.default_rng(4)", "batch = batch + noise.random()", None),
    ("ticks = itertools.count()", "batch = batch + next(ticks) / 20", None),
    (
        "model.register_buffer('heat', torch.ones(()), persistent=False)",
        "batch = batch * model.heat.mul_(0.97)",
        None,
    ),
    ("model.gains = [1]", "model.gains.append(0.03); batch = batch * sum(model.gains)", None),
    ("first = optimizer.param_groups[0]", "first['lr'] *= 0.95", None),
    (
        "ema = [p.detach().clone() for p in model.parameters()]; outputs += ema\n"
        "pairs = list(zip(ema, model.parameters()))",
        "for slow, fast in pairs: slow.lerp_(fast.detach(), 0.1)",
        "ema",
    ),
    (
        "best = dict(row=rows[0])",
        "batch = batch + best['row'] / 9; best['row'] = batch[0].clone()",
        "best",
    ),
    (
        "swa = swa_utils.AveragedModel(model[1]); outputs += swa.buffers()",
        "if clock['step'] > 9: swa.update_parameters(model[1])",
        "swa",
    ),
    ("anneal = swa_utils.SWALR(optimizer, 0.01)", "anneal.step()", "anneal"),
    ("seen = []", "seen.append(float(batch.mean())); batch = batch + sum(seen) / 30", "seen"),
    ("centre = torch.zeros(4)", "batch = batch - centre.lerp_(batch.mean(0), 0.2)", "centre"),
]
# The same for what job.keep() does not take.
LOST = [
    ("count = 0", "count += 1; batch = batch + count / 20", "count"),
    ("advance = counter()", "batch = batch + advance() / 20", "advance.count"),
    ("gain = 1", "if clock['step'] == 3: gain = 2\nbatch = batch * gain", "gain"),
    ("box = types.SimpleNamespace(n=0)", "box.n += 1; batch = batch + box.n / 20", "box.n"),
    ("hooks = [Collator()]", "batch = hooks[0](list(batch))", "hooks[0].calls"),
    (
        "recent = collections.deque([0.0] * 3, 3)",
        "recent.append(float(batch.mean())); batch = batch + sum(recent) / 9",
        "recent",
    ),
]


def generate(seed):
    """Returns a script of about 24 steps, the variable that it fails to keep, and two steps."""
    choice = random.Random(seed)

    def pick(kinds):
        return kinds[seed % len(kinds)]

    states, unkept = list(dict.fromkeys([pick(STATES), *choice.sample(STATES, 2)])), None
    if choice.random() < 0.3:
        states = list(dict.fromkeys([*states, lost := choice.choice(LOST + STATES[6:])]))
        unkept = lost[2]
    keeps = [f"job.keep({name}={name})" for _, _, name in states if name not in (None, unkept)]
    body = "\n".join(line for _, line, _ in states) + STEP
    optimizer = pick(OPTIMIZERS.split())
    main = MAIN.format(
        model=choice.choice(MODELS),
        optimizer=optimizer,
        scheduler=pick(SCHEDULERS),
        scales=optimizer != "LBFGS" and choice.random() < 0.3,
        loader=pick(LOADERS),
        setup="\n".join([setup for setup, _, _ in states] + keeps),
        loop=pick(LOOPS).replace("  BODY", textwrap.indent(body, "  ")),
    )
    if choice.random() < 0.5:
        main = "def main():" + textwrap.indent(main, " ") + "main()\n"
    return HEAD + main, unkept, sorted(choice.sample(range(1, 20), 2))


def verdict(text, is_same):
    """A script gets its bits and no warning, whether or not it keeps such state."""
    is_quiet = "a restart would lose" not in text and "has not restored" not in text
    return "same" if is_same and is_quiet and "has changed from" not in text else "FAILED"


def main(first, count):
    from restarts import restarted, result_of

    verdicts = []
    for seed in range(first, first + count):
        text, unkept, stops = generate(seed)
        (script := pathlib.Path(f"{seed}.py").absolute()).write_text(text)
        alone, found = restarted([script], [], is_launched=False), restarted([script], stops)
        is_same = result_of(alone) == result_of(found) != [] and found.count("STOPPED") == 2
        verdicts.append(verdict(found, is_same))
        if verdicts[-1] == "FAILED":
            print(f"seed {seed}, stops {stops}, unkept {unkept}:\n{alone[-300:]}{found[-900:]}")
    print({name: verdicts.count(name) for name in sorted(set(verdicts))})
    sys.exit("FAILED" in verdicts)


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
