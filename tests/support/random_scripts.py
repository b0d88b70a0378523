"""Writes small training scripts by seed, from side effects, kinds of state and file operations.

All arithmetic is on small integers, so no order of summation changes a bit, and every part feeds
the weights. With PLAIN=1, a script runs without Tesón.
"""

import random
import textwrap
from typing import NamedTuple

STEPS = 9


class Part(NamedTuple):
    setup: str  # runs before the loop
    code: str  # runs in each microbatch, or in each step
    value: str = "0"  # an integer that the following step depends on
    assigns: str = ""  # the outer variable that `code` assigns


# The code may read and change `x`, the microbatch's input.
SIDE_EFFECTS = {
    "count": Part("tokens = 0", "tokens += x", "tokens", "tokens"),
    "tensor sum": Part("total = torch.zeros(())", "total.add_(x)", "int(total)"),
    "append": Part("seen = []", "seen.append(x)", "sum(n * v for n, v in enumerate(seen))"),
    "maximum": Part("peak = Box(x=0)", "peak.x = max(peak.x, x % 23)", "peak.x"),
    "counter": Part("kinds = collections.Counter()", "kinds[x % 3] += 1", "kinds[1]"),
    "set": Part("ids = set()", "ids.add(x % 11)", "len(ids)"),
    "window": Part("window = collections.deque(maxlen=3)", "window.append(x)", "sum(window)"),
    "histogram": Part("bins = numpy.zeros(4, int)", "bins[x % 4] += 1", "int(bins[0])"),
    "last": Part("last = 0", "last = x", "last", "last"),
    "cache": Part("cache = {}", "x += cache.setdefault(x % 5, x % 5 * 3)", "len(cache)"),
    "average": Part("mean = 0", "mean = (3 * mean + x) // 4; x += mean", "mean", "mean"),
    "first use": Part("scale = None", "scale = scale or x + 1; x += scale", assigns="scale"),
    "warm-up": Part("calls = Box(n=0)", "calls.n += 1; x += calls.n > 13"),
    "buffer": Part(
        "model.register_buffer('level', torch.zeros(()))",
        "model.level.add_(x).remainder_(5); x += int(model.level)",
    ),
    "flag": Part("is_odd = False", "is_odd |= number == 14", "is_odd", "is_odd"),
    "activation": Part(
        "stash = Box(x=torch.zeros(1))", "stash.x = torch.full([300_000], x)", "int(stash.x[0])"
    ),
    "function": Part("lazy = Box(f=None)", "lazy.f = lazy.f or (lambda v: v + 2); x = lazy.f(x)"),
    "gradient": Part("", "x += 0 if model.weight.grad is None else int(model.weight.grad[0, 0])"),
    "rare penalty": Part(
        "turns = 0", "turns += 1; x += 5 * (turns % 17 == 0)", "turns", assigns="turns"
    ),
    "length": Part("items_seen = []", "items_seen.append(0); x += len(items_seen) % 11 == 0"),
    "read sum": Part("spent = Box(n=0)", "spent.n += x % 7; x += spent.n > 50", "spent.n"),
    "thread": Part(
        "watched = 0\nthreading.Thread(target=lambda: time.sleep(999), daemon=True).start()",
        "watched += x",
        "watched",
        "watched",
    ),
    "new list": Part(
        "by_step = {}",
        "by_step.setdefault(number // 4, []).append(x)\n"
        "x += number == 27 and len(by_step[number // 4])",
        "sum(map(sum, by_step.values()))",
    ),
    "cleared lists": Part(
        "logged = collections.defaultdict(list)",
        "logged['x'].append(x)\nx += number == 30 and sum(logged['x'])",
        "sum(logged.pop('x', []))",
    ),
    "alias": Part(
        "rows_seen = []\nview = Box(rows=rows_seen)",
        "rows_seen.append(x)\nx += number == 22 and view.rows[-2]",
        "len(rows_seen)",
    ),
    "rare last": Part(
        "previous = 0", "x += number == 23 and previous\nprevious = number", assigns="previous"
    ),
    "rare tensor": Part(
        "sums = torch.zeros(3)", "sums[x % 3] += 1\nx += number == 31 and int(sums[0])"
    ),
    "mean meter": Part(
        "meter = Box(sum=0, count=0, mean=0)",
        "meter.sum += x\nmeter.count += 1\nmeter.mean = meter.sum / meter.count",
        "int(meter.mean)",
    ),
    "stored and used": Part(
        "features = {}", "features[number % 6] = x\nx += features[number % 6]", "len(features)"
    ),
    "watched list": Part(
        "shown = []\ndef show():\n    while time.sleep(0.01) is None:\n        json.dumps(shown)\n"
        "threading.Thread(target=show, daemon=True).start()",
        "shown.append(x)\nx += number == 26 and len(shown)",
        "sum(shown)",
    ),
    "module flag": Part(
        "model.is_late = False", "model.is_late |= number == 17\nx += model.is_late"
    ),
    "generator": Part("draw = random.Random(1)", "x += draw.randrange(9)"),
}
STATES = {
    "number": Part("ticks = 0", "ticks += step", "ticks", "ticks"),
    "latch": Part(
        "has_grown = False",
        "if step > 2 and not has_grown:\n    optimizer.param_groups[0]['lr'] *= 2\n"
        "    has_grown = True",
        assigns="has_grown",
    ),
    "best": Part(
        "best = dict(loss=1e9, age=0)",
        "best.update(dict(loss=loss, age=0) if loss < best['loss'] else dict(age=best['age'] + 1))",
        "best['age']",
    ),
    "closure": Part("add = adder()", "add(step)", "add(0)"),
    "class": Part("class Stats:\n    n = 0", "Stats.n += loss % 3", "Stats.n"),
    "history": Part(
        "history = []", "history.append(Box(loss=loss))", "history[0].loss if history else 0"
    ),
    "iterator": Part("odd = itertools.count(1, 2)", "", "next(odd)"),
    "stream": Part("squares = (n * n for n in range(99))", "", "next(squares)"),
    "numpy": Part("noise = numpy.random.default_rng(2)", "", "int(noise.integers(9))"),
    "copy": Part(
        "slow = copy.deepcopy(model).requires_grad_(False)",
        "slow.weight.add_(model.weight.detach()).remainder_(9)",
        "int(slow.weight.sum())",
    ),
    "scheduler": Part(
        "schedule = torch.optim.lr_scheduler.MultiStepLR(optimizer, [3, 7], 2)", "schedule.step()"
    ),
    "hook": Part(
        "is_hooked = False",
        "if step > 1 and not is_hooked:\n"
        "    model.register_forward_hook(lambda _, __, y: 2 * y)\n    is_hooked = True",
        assigns="is_hooked",
    ),
    "environment": Part(
        "is_set = False",
        "if step > 1 and not is_set:\n    os.environ['STAGE'] = '2'\n    is_set = True",
        "int(os.environ.get('STAGE', 1))",
        "is_set",
    ),
    "stage": Part(
        "stage = Box(f=abs)", "if step == 3:\n    stage.f = lambda v: 3 * v", "stage.f(step)"
    ),
    "long list": Part(
        "samples = [dict(weight=1) for _ in range(2000)]",
        "samples[1100 + step * 90]['weight'] = loss % 5",
        "sum(each['weight'] for each in samples)",
    ),
    "moved rows": Part(
        "model.frozen = torch.nn.Parameter(torch.arange(8.0).view(4, 2), requires_grad=False)",
        "model.frozen.data.copy_(model.frozen.roll(1, 0))",
        "int(model.frozen[0, 0])",
    ),
    "leader's flag": Part(
        "model.is_cool = False",
        "job.once(lambda: setattr(model, 'is_cool', step > 3))",
        "model.is_cool",
    ),
    "text": Part("phase = 'a'", "phase += 'ab'[loss % 2]", "phase.count('b')", "phase"),
}
# The setup runs on the main process. `text` differs in each step.
FILE_OPERATIONS = {
    "append": Part("", "with open('log.txt', 'a') as file:\n    print(text, file=file)"),
    "header": Part(
        "Path('table.csv').write_text('step\\n')",
        "with open('table.csv', 'a') as file:\n    print(text, file=file)",
    ),
    "overwrite": Part("", "Path('latest.txt').write_text(text)"),
    "update": Part(
        "Path('all.json').write_text('[]')",
        "texts = json.loads(Path('all.json').read_text())\n"
        "Path('all.json').write_text(json.dumps([*texts, text]))",
    ),
    "save": Part("", "if loss % 2:\n    torch.save(text, 'best.pt')"),
    "rename": Part("", "torch.save(text, 'last.tmp')\nos.replace('last.tmp', 'last.pt')"),
    "rotate": Part(
        "shutil.rmtree('recent', ignore_errors=True)\nos.mkdir('recent')",
        "numpy.save(f'recent/{step}.npy', loss)\n"
        "if step > 2:\n    os.remove(f'recent/{step - 2}.npy')",
    ),
    "export": Part(
        "os.system('rm -rf exports; mkdir exports')",
        "if step % 3 == 0:\n    os.mkdir(f'exports/{step}')\n"
        "    torch.save(text, f'exports/{step}/model.pt')",
    ),
    "copy": Part("", "shutil.copy('earlier.txt', f'copy-{step % 4}.txt')"),
    "database": Part(
        "",
        "with contextlib.closing(sqlite3.connect('steps.db')) as rows, rows:\n"
        "    rows.execute('create table if not exists steps (text)')\n"
        "    rows.execute('insert into steps values (?)', [text])",
    ),
    "program": Part("", "subprocess.run(f'echo {step} >by_program.txt', shell=True, check=True)"),
    "open log": Part("held = open('held.log', 'w')", "print(text, file=held)"),
    "open table": Part(
        "table = sqlite3.connect('table.db')\ntable.execute('pragma journal_mode = wal')\n"
        "table.execute('drop table if exists steps')\ntable.execute('create table steps (text)')",
        "table.execute('insert into steps values (?)', [text])\n"
        "if step % 3 == 0:\n    table.commit()",
    ),
    "archive": Part(
        "",
        "with zipfile.ZipFile('all.zip', 'a') as archive:\n"
        "    archive.writestr(zipfile.ZipInfo(str(step)), text)",
    ),
    "large best": Part(
        "torch.save(torch.zeros(300_000), 'large.pt')",
        "if step % 4 == 1:\n    torch.save(torch.load('large.pt') + loss, 'large.pt')",
    ),
    "large rotation": Part(
        "",
        "torch.save(torch.full([300_000], loss), f'model-{step}.pt')\n"
        "if step > 1:\n    os.remove(f'model-{step - 1}.pt')",
    ),
    "appending program": Part("", "os.system(f'echo {step} >>appended.txt')"),
    "shelf": Part("", "with shelve.open('shelf.db') as shelf:\n    shelf[str(len(shelf))] = text"),
    "descriptor": Part(
        "descriptor = os.open('raw.log', os.O_WRONLY | os.O_CREAT | os.O_APPEND)",
        "os.write(descriptor, text.encode())",
    ),
    "mapping": Part(
        "mapped = numpy.memmap('mapped.bin', int, 'w+', shape=4)", "mapped[step % 4] += loss"
    ),
    "plain mapping": Part(
        "Path('bytes.bin').write_bytes(bytes(4))\n"
        "pages = mmap.mmap(os.open('bytes.bin', os.O_RDWR), 0)",
        "pages[step % 4] += 1",
    ),
    "brief mapping": Part(
        "Path('brief.bin').write_bytes(bytes(4))",
        "with open('brief.bin', 'r+b') as file, mmap.mmap(file.fileno(), 0) as brief:\n"
        "    brief[step % 4] += 1",
    ),
    "read back": Part(
        "",
        "Path('rows.txt').write_text(text * 9999)\nassert len(open('rows.txt').read()) > 9999",
    ),
    "earlier": Part("", "with open('earlier.log', 'a') as file:\n    print(text, file=file)"),
}
# In the third place, all workers run the block, since it sets a variable.
PLACES = {
    "once": "def write():\n{code}\njob.once(write)",
    "guard": "if rank == 0:\n{code}",
    "shared guard": "if rank == 0:\n    writes += 1\n{code}",
    "no guard": "{flat}",
    "rank value": "role = 'main' if rank == 0 else None\nif role:\n{code}",
}
# In the last two places, all workers run the code. That is the same as one process only for these.
OVERWRITES = ("overwrite", "save", "rename", "copy", "read back")
FITTING = {"no guard": OVERWRITES, "rank value": (*OVERWRITES, "append", "header", "earlier")}
ITEMS = {
    "numbers": ("", "for step in job.steps(range(1, STEPS + 1)):", "range(4 * step, 4 * step + 4)"),
    "epochs": (
        "",
        "for epoch in job.steps(range(3)):\n"
        " for step in job.steps(range(3 * epoch + 1, 3 * epoch + 4)):",
        "range(4 * step, 4 * step + 4)",
    ),
    "loader": (
        "loader = DataLoader(range(4, 4 * STEPS + 4), collate_fn=sum)",
        "for step, batches in job.steps(enumerate(job.batched(loader, 4), 1)):",
        "batches",
    ),
    "mixing loader": (
        "mixer = Mixer()\nloader = DataLoader(range(4, 4 * STEPS + 4), collate_fn=mixer)",
        "for step, batches in job.steps(enumerate(job.batched(loader, 4), 1)):",
        "batches; mixer.is_on = step > 3",
    ),
}
HEAD = f"""\
import collections, contextlib, copy, itertools, json, os, random, shutil, sqlite3, subprocess
import mmap, shelve, threading, time, zipfile
from pathlib import Path
from types import SimpleNamespace as Box
import numpy, torch
from torch.utils.data import DataLoader

STEPS = {STEPS}
if os.environ.get("PLAIN"):
    job = Box(keep=dict, steps=iter, once=lambda function: function())
    job.accumulate = lambda function, items: list(map(function, items))
    job.batched = lambda items, size: zip(*[iter(items)] * size)
else:
    import teson
    job = teson.join()

def adder():
    count = 0
    def add(number):
        nonlocal count
        count += number
        return count
    return add

class Mixer:
    is_on, previous = False, 0
    def __call__(self, numbers):
        if not self.is_on:
            return numbers[0]
        earlier, self.previous = self.previous, numbers[0]
        return numbers[0] + earlier

"""
BODY = """\
rank, writes, loss, text = int(os.environ.get("RANK", 0)), 0, 0, "start"
model = torch.nn.Linear(4, 1, bias=False)
torch.nn.init.ones_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), 1)
job.keep(model=model, optimizer=optimizer)
{setup}
def microbatch(number):
    {declaration}
    x = number + shift
{effects}
    model((model.weight.detach() + x * torch.arange(1, 5)) % 7 - 3).sum().backward()
    return x
{loop}
{before}
  items = {items}
  shift = sum([{values}]) % 101
  loss = sum(job.accumulate(microbatch, items))
  optimizer.step()
  optimizer.zero_grad()
  text = f"{{step}} {{loss}} {{model.weight.tolist()}}"
{after}
result = json.dumps([model.weight.tolist(), writes, {values}])
if rank == 0:
    Path("result.json").write_text(result)
"""


def generate(seed):
    """Returns a script, and the names of its parts."""
    choice = random.Random(seed)
    effects = choice.sample(list(SIDE_EFFECTS), choice.randint(1, 2))
    states = choice.sample(list(STATES), choice.randint(1, 3))
    operations = choice.sample(list(FILE_OPERATIONS), choice.randint(1, 3))
    places = [
        choice.choice([place for place in PLACES if name in FITTING.get(place, FILE_OPERATIONS)])
        for name in operations
    ]
    (source,) = choice.choices(list(ITEMS), [4, 2, 2, 1])
    is_in_function = choice.random() < 0.5

    parts = [*map(SIDE_EFFECTS.get, effects), *map(STATES.get, states)]
    source_setup, loop, items = ITEMS[source]
    setup = [source_setup, *(part.setup for part in parts)]
    before, after = [], [STATES[name].code for name in states]
    for operation, place in zip(map(FILE_OPERATIONS.get, operations), places):
        if operation.setup:
            setup.append(PLACES["guard"].format(code=_indented(operation.setup)))
        (lines,) = choice.choices([before, after], [1, 3])
        lines.append(PLACES[place].format(code=_indented(operation.code), flat=operation.code))
    assigned = ", ".join(filter(None, (SIDE_EFFECTS[name].assigns for name in effects)))
    body = BODY.format(
        setup="\n".join(filter(None, setup)),
        declaration=assigned and f"{'nonlocal' if is_in_function else 'global'} {assigned}",
        effects=_indented("\n".join(SIDE_EFFECTS[name].code for name in effects)),
        loop=loop,
        items=items,
        values=", ".join(part.value for part in parts),
        before=textwrap.indent("\n".join(before), "  "),
        after=textwrap.indent("\n".join(after), "  "),
    )
    if is_in_function:
        body = f"def main():\n{_indented(body)}main()\n"
    placed = (f"{operation} in {place}" for operation, place in zip(operations, places))
    return HEAD + body, [source, *effects, *states, *placed]


def _indented(code):
    return textwrap.indent(code, "    ")
