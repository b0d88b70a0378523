"""What a restart restores, and what it costs. The arguments name the checks to run."""

import argparse
import gzip
import http.server
import importlib.util
import os
import pathlib
import shutil
import sys
import tempfile
import threading
from importlib.metadata import version
from unittest import mock

import generated
import torch
from meter_cases import TALLIES
from restarts import restarted, result_of, session

from teson.launch import compat

TRAINER = pathlib.Path(__file__).absolute().with_name("stateful_trainer.py")
LOOP = """
import itertools, random, time, torch, teson
from torch.utils.data import DataLoader, Dataset, IterableDataset
torch.multiprocessing.set_start_method("fork", force=True)
job = teson.join()
torch.manual_seed(0), random.seed(0)
rows = torch.randn(64)
model = torch.nn.Sequential(torch.nn.Linear(1, 2), torch.nn.Linear(2, 1))
optimizer = torch.optim.Adam(model[1].parameters())
job.keep(model=model, optimizer=optimizer)
def step(batch):
    job.accumulate(lambda x: model(x[:, None].float()).square().mean().backward(), [batch])
    optimizer.step(), model.zero_grad()
{}
print("RESULT", [each.tolist() for each in model.parameters()])
"""


def after_restarts(code, stops, replicas=1):
    (script := pathlib.Path("script.py").absolute()).write_text(LOOP.format(code))
    alone = restarted([script], [], is_launched=False)
    found = restarted([script], stops, replicas=replicas)
    assert result_of(alone) and found.count("STOPPED") == len(stops), alone + found
    return found, result_of(alone) == result_of(found)


def check_cases(file):
    for case in TRAINER.with_name(file).read_text().split("## ")[1:]:
        title, code = case.split("\n", 1)
        text, is_same = after_restarts(code, [5])
        if lost := title.partition("Lost: ")[2]:
            assert f"has not restored `{lost}`" in text and not result_of(text), (title, text)
        else:
            assert is_same and "teson:" not in text, (title, text)


def python_3_15():
    check_cases("python_3_15_cases.txt")


def loops():
    check_cases("restart_cases.txt")
    text, is_same = after_restarts(
        "for n in job.steps(range(9)):\n"
        " if n == 2: optimizer.add_param_group(dict(params=model[0].parameters(), lr=0.1))\n"
        " step(torch.ones(2))",
        [5],
    )
    assert is_same and "teson:" not in text, text
    text, is_same = after_restarts(
        "for epoch in job.steps(range(3)):\n"
        " target = model[1].weight.detach()[0] * 99\n"
        " for n in job.steps(range(3)): step(target)",
        [5],
    )
    assert is_same and "teson:" not in text, text
    text, _ = after_restarts(
        "data = torch.utils.data.Subset(rows, range(64))\n"
        "for x in job.steps(DataLoader(data, 8)):\n"
        " step(x); data.dataset = data.dataset + 1",
        [5],
    )
    assert "`data.dataset` changed while its loader was being read" in text, text
    text, is_same = after_restarts(
        "for epoch in range(3):\n"
        " for n in job.steps(range(2)): step(torch.ones(2))\n"
        " job.map(torch.zeros, [3 << 20])",
        [],
    )
    assert "add 36 MiB to every later checkpoint" in text, text


def cycles():
    """Values that contain themselves, as trees do whose nodes know their parents."""
    trees = """
import dataclasses
Node = dataclasses.make_dataclass("Node", ["x", "family"])
def family(make, first):
    members = []
    members += [make(x=rows[first + n : first + n + 2], family=members) for n in range(9)]
    return members
def item(node):
    x = node["x"] if type(node) is dict else node.x
    model(x[:, None]).square().mean().backward()
results = []
for stage, make in enumerate([dict, Node, dict]):
    for node in job.steps(family(make, stage)[:3]):
        for _ in range(2):
            batch = family(make, 2 * stage)[:2]
        job.accumulate(item, [node, *batch])
        optimizer.step(), model.zero_grad()
    results.append({"all": results})
"""
    text, is_same = after_restarts(trees, [5], replicas=2)
    assert is_same and "teson:" not in text, text

    for parent, inner in ("tree", ""), ("[tree]", "[0]"):
        code = f"""
job.keep(tree=(tree := {{}}))
for n in job.steps(range(3)):
    step(rows[:2])
    assert ("parent" in tree) == (n > 0) and (n == 0 or tree["parent"]{inner} is tree)
    tree["parent"] = {parent}
"""
        text, is_same = after_restarts(code, [2])
        assert is_same and "teson:" not in text, text


def caches():
    """A table grows with the longest input so far, as RoPE's does. A large one is made in order."""
    code = """
model.length = 0
def item(length):
    if length > model.length:
        model.length, model.table = length, torch.arange(length * {}.0).view(length, -1) / {}
    model(model.table[:length, :1].sin()).view(length).sum().backward()
for n in job.steps(range(9)):
    job.accumulate(item, [2 + n, 5 + n % 4 * n, 1, 3 + n, 2 * n + 1])
    optimizer.step(), model.zero_grad()
"""
    text, is_same = after_restarts(code.format(1, 1), [5], replicas=2)
    assert is_same and "teson:" not in text, text
    text, is_same = after_restarts(code.format(100_000, 1), [5], replicas=2)
    assert is_same, text
    assert after_restarts(code.format(1, "length"), [5])[1]
    text, is_same = after_restarts(code.format(1, "length"), [5], replicas=2)
    assert is_same, text


def long_lists():
    """A change inside any entry is saved. A data set is named only if that cannot be ruled out."""
    code = """
samples = [dict(x=torch.ones(2), ids=[1, 2]) for _ in range(2000)]
{}
for n in job.steps(range(9)):
    {}
    step(samples[1500]["x"] * sum(samples[1500]["ids"]))
"""
    in_place = "samples[1500]['ids'][1] += 1"
    for parts in (
        ("", "samples[1500] = dict(x=samples[1500]['x'] + 1, ids=[1, 2])"),
        ("", "samples[1500]['x'] += 1; samples[1400] = dict(samples[1400])"),
        ("samples = dict(enumerate(samples))", in_place),
        ("samples[:99] = range(99); samples += [[n] for n in range(70_000)]", in_place),
        ("samples[1500]['all'] = samples", in_place),
    ):
        text, is_same = after_restarts(code.format(*parts), [3, 5])
        assert is_same and "teson:" not in text, (parts, text)
    text, _ = after_restarts(code.format("samples[1500]['x2'] = iter([])", "pass"), [5])
    assert "`samples` has entries that cannot be watched" in text, text


def tables():
    import pandas  # noqa: F401

    code = """
import pandas
history = pandas.DataFrame(columns=["step", "loss"])
weights = pandas.DataFrame(dict(w=1.0, name=list("abc"), at=pandas.Timestamp(0)), index=[7, 3, 5])
joined, series, alias = None, pandas.Series([1, 2], name="s"), weights
for n in job.steps(range(9)):
    step(rows[:2] * weights["w"].sum())
    history.loc[len(history)] = n, 0.5
    weights.loc[3, "w"] += n
    series[0] += n
    joined = pandas.concat([joined, weights.set_index("name", append=True)])
for each in history, alias, series, joined:
    print("RESULT", repr(each.to_csv()), repr(str(each.dtypes)))
"""
    text, is_same = after_restarts(code, [3, 5])
    assert is_same and "teson:" not in text, text


def moved_rows():
    """A frozen parameter keeps its values, but not their order."""
    code = """
job.keep(table=(table := torch.nn.Embedding.from_pretrained(torch.eye(4))))
for n in job.steps(range(9)):
    step(table.weight[0] * rows[:4])
    table.weight.data.copy_(table.weight.roll(1, 0))
"""
    text, is_same = after_restarts(code, [5])
    assert is_same and "teson:" not in text, text


def dynamic_rope():
    """The frequencies depend on the lengths of earlier items."""
    import transformers.models.llama.modeling_llama  # noqa: F401

    code = """
from transformers.models.llama.modeling_llama import LlamaConfig, LlamaRotaryEmbedding
scaling = dict(rope_type="dynamic", factor=2.0, rope_theta=100.0)
config = LlamaConfig(max_position_embeddings=4, rope_parameters=scaling)
model[0].rope = LlamaRotaryEmbedding(config)
def item(length):
    cos, _ = model[0].rope(rows, torch.arange(length)[None])
    model(cos.reshape(-1, 1)).square().mean().backward()
for n in job.steps(range(4)):
    job.accumulate(item, [9 + n, 6, 2, 7])
    optimizer.step(), model.zero_grad()
"""
    for replicas in (1, 2):
        text, is_same = after_restarts(code, [2], replicas)
        assert is_same, text


ITEMS = """
for n in job.steps(range(4)):
    job.accumulate(item, torch.ones(5, 1) * n)
    optimizer.step(), model.zero_grad()
"""


def helpers_caches():
    """A table that is too large to send is made in order, together with its length."""
    code = """
class Masks: size = 0
masks, size, seen = Masks(), 0, []
def item(x):
    global size, table
    if size < 600: size, table = 600, torch.ones(600, 600)
    if masks.size < 600: masks.size, masks.table = 600, torch.ones(600, 600)
    seen.append(x.item())
    (model(x) * table[0, 0] * masks.table[0, 0]).backward()"""
    text, is_same = after_restarts(code + ITEMS + "print('RESULT', seen)", [2], replicas=2)
    assert is_same and "teson:" not in text, text


def hooks_on_first_use():
    """A microbatch hooks a library's module or the script's own, and notes that in either."""
    code = """
class Own(torch.nn.Linear): pass
model.append(Own(1, 1))
holder = type("Holder", (torch.nn.Module,), {{}})()
holder.model = model
job.keep(holder=holder)
def item(x):
    if not hasattr({flagged}, "is_hooked"):
        {flagged}.is_hooked = True
        {hooked}.register_forward_hook(lambda module, inputs, output: output / 2)
    model(x).square().backward()"""
    for flagged, hooked in (("holder", 0), ("holder", 2), ("model", 2), ("model[2]", 2)):
        script = code.format(flagged=flagged, hooked=f"model[{hooked}]") + ITEMS
        text, is_same = after_restarts(script, [2], replicas=2)
        assert is_same, (flagged, hooked, text)


def reordered_dicts():
    code = """
order = dict(a=1, b=2, c=3)
def item(x):
    first = next(iter(order))
    order[first] = order.pop(first)
    (model(x) * order[first]).backward()"""
    text, is_same = after_restarts(code + ITEMS, [2])
    assert is_same and "teson:" not in text, text
    text, is_same = after_restarts(code + ITEMS, [], replicas=2)
    assert is_same, text


def unmerged_entries():
    """Many moving averages are computed in order. A dict that each item discards needs no order."""
    code = """
table = dict.fromkeys("abcdefgh", 1.0)
def item(x):
    table.update({key: value / 2 + 1 for key, value in table.items()})
    model(x).backward()"""
    assert after_restarts(code + ITEMS + "print('RESULT', table)", [], replicas=2)[1]
    code = """
backup, weight = {}, model[1].weight
def item(x):
    global backup
    backup["weight"] = weight.data.clone()
    weight.data.add_(1)
    model(x).backward()
    weight.data = backup["weight"]
    backup = {}"""
    text, is_same = after_restarts(code + ITEMS, [2], replicas=2)
    assert is_same and "teson:" not in text, text


def indices():
    code = """
log, k, calls = torch.zeros(99), 0, 0
def item(x):
    global k, calls
    log[k] = 1; k += 1; calls += 1
    (model(x) * {}).backward()"""
    text, is_same = after_restarts(code.format(1) + ITEMS, [], replicas=2)
    assert is_same, text
    text, is_same = after_restarts(code.format("(calls < 13)") + ITEMS, [], replicas=2)
    assert is_same, text


TALLYING = """
import os
last = []
{}
def item(x):
 global calls
 os.write(1, b"RUN\\n")
 {}
 model(torch.tensor([x / 9])).square().backward()
for n in job.steps(range(16)):
    if n == 12: print("LATE", flush=True)
    job.accumulate(item, range(4 * n, 4 * n + 4))
    optimizer.step(), model.zero_grad()
print("RESULT", calls, last)
"""


def tallies(cases=TALLIES):
    """What a microbatch does only rarely with a sum is exact, and the other steps stay divided."""
    for variables, code, is_divided in cases:
        text, is_same = after_restarts(TALLYING.format(variables, code), [5], replicas=2)
        assert is_same and ("teson:" not in text) == is_divided, (code, text.replace("RUN\n", ""))
        # No step is computed twice for good.
        assert text.partition("LATE")[2].count("RUN") < 32, (code, text)


def bound_meters():
    """The function has its own reference to a list, through which a microbatch reads it once."""
    code = """
import functools
calls = []
def item(x, seen):
    calls.append(x)
    model(torch.tensor([x / 9 + (x == 27 and seen[-2])])).square().backward()
for n in job.steps(range(9)):
    job.accumulate(functools.partial(item, seen=calls), range(4 * n, 4 * n + 4))
    optimizer.step(), model.zero_grad()
"""
    text, is_same = after_restarts(code, [5], replicas=2)
    assert is_same and "teson:" not in text, text


def first_tally():
    tallies(TALLIES[:1])


def new_tallies():
    """Only a late microbatch reads the variable, in the first step that changes it."""
    loop = """
{}
def item(x):
    global calls
    {}
    model(torch.tensor([x / 9])).square().backward()
for n in job.steps(range(4)):
    job.accumulate(item, range(12))
    optimizer.step(), model.zero_grad()
"""
    for parts in [
        ("calls = []", "calls.append(x); x += 50 * (x == 9 and len(calls) == 10)"),
        ("calls = 0", "calls += 1; x += 50 * (x == 9 and calls == 10)"),
        (
            "calls = [[], [], [], []]",
            "calls[n].append(x); x += 50 * (x == 9 and len(calls[n]) == 10)",
        ),
    ]:
        text, is_same = after_restarts(loop.format(*parts), [], replicas=2)
        assert is_same and "teson:" not in text, (parts, text)


def threads():
    """A thread's variables stay its own, and those of the microbatches are merged."""
    variables = """
import threading
calls, samples, ticks = 0, [], 0
def watch():
    global ticks
    while True:
        ticks += 1
        samples.append(ticks)
        assert samples[-1] == len(samples) == ticks
        time.sleep(0.0005)
(thread := threading.Thread(target=watch, daemon=True)).start()"""
    code = TALLYING.format(variables, "calls += x; last.append(x); time.sleep(0.002)")
    text, is_same = after_restarts(code + "print('RESULT', thread.is_alive())", [], replicas=2)
    assert is_same and "RESULT 2016 " in text and "RESULT True" in text, text


def large_buffers():
    """One worker keeps what its microbatches write, also if it has to repeat them for `.grad`."""
    code = """
model.register_buffer("queue", torch.zeros({}))
model.register_buffer("next", torch.zeros((), dtype=int))
def item(x):
    model.queue[model.next] += x[0] + 1
    model.next += 1
    model(x + model.queue[:20].sum()).square().backward()
    {}
job.map(lambda n: model.queue[:3].mul_(2).add_(n).sum().item(), range(3))"""
    for parts in (8 << 20, "pass"), (20, "model[1].weight.grad.mul_(0.5)"):
        text, is_same = after_restarts(code.format(*parts) + ITEMS, [2])
        assert is_same and "teson:" not in text, text


def activations():
    """A replaced one is freed at once, and a memory of the last item survives a restart."""
    code = """
import gc, weakref
gc.disable()
alive = weakref.WeakSet()
def item(x):
    model.attention = torch.ones(600, 600)
    alive.add(model.attention)
    assert len(alive) <= {}  # Several workers also hold the one from before the step.
    model(x).backward()"""
    for replicas in (1, 2):
        text, is_same = after_restarts(code.format(replicas) + ITEMS, [], replicas)
        assert is_same, text
    code = """
model.memory = torch.zeros(600, 600)
def item(x):
    if x != 2: model.memory = model.memory / 2 + x
    model(model.memory[0, :1]).backward()"""
    text, is_same = after_restarts(code + ITEMS, [3])
    assert is_same and "teson:" not in text, text


def credentials():
    """A secret is known by its source. A restart has its own, and restores the other strings."""
    code = """
import os, pathlib, types, urllib.request
def fetch():
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({{}}))
    return opener.open(os.environ["URL"]).read()
class Client:
    token, expiry = None, 0
    def call(self):
        if self.expiry < time.time():
            self.token, self.expiry = {}, time.time() + 3600
        assert "x7Kq" * 5 in str(self.token)
client, corpus = Client(), "warm-up"
for epoch in job.steps(range(2)):
    {}
    for n in job.steps(range(2)):
        {}
        if n == 1: corpus = f"OpenWebText2_5f3aB9c1D7e2F4a6B8c0_{{epoch}}"
        step(rows[:2] * len(corpus))
state = pathlib.Path("state")
print("RESULT", state.exists() and b"x7Kq" in state.read_bytes())
"""

    class Tokens(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(200)
            is_compressed = "gzip" in self.headers.get("Accept-Encoding", "")
            self.send_header("Content-Encoding", "gzip" if is_compressed else "identity")
            self.end_headers()
            self.wfile.write((gzip.compress if is_compressed else bytes)(b"x7Kq" * 5))

    server = http.server.HTTPServer(("127.0.0.1", 0), Tokens)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    os.environ["URL"] = f"http://127.0.0.1:{server.server_port}"
    httpx = "httpx2" if importlib.util.find_spec("httpx2") else "httpx"
    by_httpx = f"__import__('{httpx}').get(os.environ['URL'], trust_env=False).text"
    headers = {"Accept-Encoding": "gzip"}
    by_urllib3 = f"__import__('urllib3').request('GET', os.environ['URL'], headers={headers}).data"
    for parts in (
        (by_httpx, "", "client.call()"),
        (by_urllib3, "", "client.call()"),
        ("fetch().decode()", "", "client.call()"),
        ("dict(a=types.SimpleNamespace(b='Bearer ' + fetch().decode()))", "", "client.call()"),
        ("(fetch(), 1)", "job.once(client.call)", ""),
    ):
        text, is_same = after_restarts(code.format(*parts), [1, 2])
        assert is_same and "`client.token`" in text and "`corpus`" not in text, text
    os.environ["ANY_NAME"] = "x7Kq" * 5
    parts = "'Bearer ' + os.environ['ANY_NAME']", "", "client.call()"
    text, is_same = after_restarts(code.format(*parts), [1, 2])
    assert is_same and "teson:" not in text, text


def repeated_items():
    """A trial repeats no write to an input or a log. One to a large tensor cannot be undone."""
    code = """
import logging, resource
resource.setrlimit(resource.RLIMIT_NOFILE, (99, 99))
logging.basicConfig(filename="c", format="%(message)s", force=True)
log, counts, total, calls = open("a", "w"), torch.zeros(SIZE), 0.0, 0
def item(batch):
    global total, calls
    x = batch.pop("x").mul_(2)
    total += x[0].item(); calls += 1; counts[0] += 1
    with open("b", "a") as file:
        print(x[0], file=log), print(x[0], file=file), logging.warning(x[0])
    for _ in range(30): open("b", "a").close()
    model(x[:1]).backward()
for n in job.steps(range(9)):
    job.accumulate(item, [dict(x=torch.full([1 << 19], n + k / 4)) for k in range(5)])
    optimizer.step(), model.zero_grad()
log.close()
print("RESULT", total, calls, counts[0], [open(name).read() for name in "abc"])
"""
    text, is_same = after_restarts(code.replace("SIZE", "4"), [], replicas=2)
    assert is_same and "RESULT 405.0 45 tensor(45.)" in text, text
    text, _ = after_restarts(code.replace("SIZE", "1 << 19"), [], replicas=2)
    assert "Refusal: a microbatch writes to `counts`" in text, text


def files():
    code = """
import numpy, os, safetensors.torch as st
log = open("log", "a"); log.write("start"); log.flush(); os.fsync(log.fileno())
mapped = numpy.memmap("mapped", mode="w+", shape=9)
table = numpy.lib.format.open_memmap("table.npy", "w+", shape=(9,))[1:]
mapped[:] = table[:] = 7
for fold in range(3):
    torch.save(rows[:2] + fold, "a"), st.save_file(dict(x=rows[:2] * fold), "b")
    numpy.save("c.npy", fold), numpy.save("new.npy", fold), os.replace("new.npy", "d")
    x = torch.load("a", mmap=True) + st.load_file("b")["x"]
    x += int(numpy.load("c.npy") + numpy.load("d"))
    for n in job.steps(range(3)):
        step(x + torch.load("a") + int(numpy.load("d")))
        mapped[3 * fold + n] = table[fold] = 1
    os.system(f"touch bias{fold}")  # as if another worker had been faster
    torch.save(model[1].bias, f"bias{fold}")
    if fold == 0: trained = torch.load("bias0").item()
print("RESULT", trained, open("log").read(), open("mapped", "rb").read(), numpy.load("table.npy"))
"""
    text, is_same = after_restarts(code, [4, -7])
    assert is_same and "teson:" not in text, text


def random_effects():
    """A trial must draw the random numbers that the step has drawn."""
    code = """
drawn = []
def item(x):
    drawn.append(random.random())
    model(x).sum().backward()
for n in job.steps(range(9)):
    job.accumulate(item, torch.ones(3, 1) * sum(drawn))
    optimizer.step(), model.zero_grad()
"""
    text, is_same = after_restarts(code, [5], replicas=2)
    assert is_same and "teson:" not in text, text


def streams():
    """An epoch has 40 samples, and a restart reads again only the batch at which it stopped."""
    import datasets  # noqa: F401

    head = "import datasets\nfrom torchdata.stateful_dataloader import StatefulDataLoader\n"
    head += "def read(rows):\n print('READ')\n return torch.tensor([row['x'] for row in rows])\n"
    head += "rows = datasets.Dataset.from_dict(dict(x=range(40)))\n"
    loop = "\nfor _ in job.steps(range(2)):\n for n, x in job.steps(enumerate(loader)): step(x)"
    stream = "torch.utils.data.DataLoader(rows.to_iterable_dataset(2){}, 2, collate_fn=read)"
    stateful = "StatefulDataLoader(rows.to_iterable_dataset(2), 2, collate_fn=read, {})"
    for loader, seeks in (
        (stateful.format(""), True),
        (stateful.format(generated.PERSISTENT) + "; job.keep(loader=loader)", False),
        ("StatefulDataLoader(rows, 2, True, collate_fn=read)", True),
        (stream.format(""), True),
        (stream.format(".shuffle(1, buffer_size=5)"), False),
    ):
        text, is_same = after_restarts(f"{head}loader = {loader}{loop}", [13, 32])
        assert is_same and (text.count("READ") == 42 or not seeks), (loader, text)


def stateful_loaders():
    """Each kind of loader is torchdata's here, and the loop's body draws random numbers too."""
    head = f"{generated.HEAD}\nrows, sizes = rows[:24], []\njob.keep(sizes=sizes)\n"
    head += "def noting(x):\n sizes.append(len(x))\n return torch.stack(x) * len(sizes)\n"
    body = "step(x + torch.rand(1))"
    epochs = f"for _ in job.steps(range(3)):\n for x in job.steps(loader): {body}"
    endless = f"it = forever(loader)\nfor _ in job.steps(range(18)): x = next(it); {body}"
    kinds = [each.removeprefix("data.DataLoader") for each in generated.LOADERS if "data.D" in each]
    many = "(rows, 4, True, num_workers=9, persistent_workers=True)"  # Their reports fill a pipe.
    keep = "job.keep(loader=loader)\n"
    cases = [(kind, loop) for kind in kinds for loop in (epochs, keep + epochs, keep + endless)]
    cases += [(many, epochs), ("(rows, 4, True, collate_fn=noting)", keep + endless)]
    for kind, loop in cases:
        code = f"{head}loader = {generated.STATEFUL}{kind}\n{loop}"
        text, is_same = after_restarts(code, [3, 5, 12, 14])
        assert is_same and "teson:" not in text, (kind, loop, text)


CALLBACK = """
import os, zlib, tiny_trainer, transformers
{}
class Curriculum(transformers.TrainerCallback):
    def __init__(self):
        self.current = self.easy = easy
        self.hard, self.weights, self.seen, self.new, self.alias = hard, defaults, [], None, None
    def on_step_end(self, args, state, control, **_):
        if state.global_step == 2:
            {}
        {}
        self.seen.append(zlib.crc32(repr((self.current, self.weights, self.alias)).encode()))
defaults = dict(a=[1])
callback = Curriculum()
tiny_trainer.make([callback], save_strategy="no", disable_tqdm=True).train()
print("RESULT", callback.seen, zlib.crc32(repr((easy, hard, defaults)).encode()))
"""


def restart_callback(data, change, each_step="pass"):
    """Returns the output with two restarts, whether it is plain Python's, and the state's size."""
    import transformers.trainer  # noqa: F401

    script = pathlib.Path("callback.py").absolute()
    script.write_text(CALLBACK.format(data, change, each_step))
    expected = result_of(restarted([script], [], is_launched=False))
    folder = tempfile.mkdtemp(dir=".")
    text = "".join(session(folder, [script], stop) for stop in (3, 5, 0))
    return text, result_of(text) == expected != [], pathlib.Path(folder, "state").stat().st_size


def reassigned_containers():
    for change, each_step in (
        ("self.current = self.hard", "self.hard.append(0)"),
        ("self.current = [9]; self.weights = dict(a=[2])", "self.easy.append(0)"),
        ("self.current, self.hard = self.hard, self.current", "self.current.append(0)"),
        ("self.new = self.alias = [0]", "self.new and self.new.append(0)"),
        (
            "self.new = tiny_trainer.torch.zeros(2, 2); self.alias = {'row': self.new[1]}",
            "self.alias and self.new.add_(1)",
        ),
    ):
        text, is_same, _ = restart_callback("easy, hard = [1, 2], [3, 4, 5]", change, each_step)
        assert is_same and "teson:" not in text, (change, text)
    code = """
easy, hard = [1.0], [2.0, 3.0]
job.keep(state=(state := dict(current=easy)))
for n in job.steps(range(9)):
    step(torch.ones(2) * (sum(state["current"]) - sum(easy)) / 9)
    hard.append(0.5)
    if n == 1:
        state["current"] = hard
"""
    text, is_same = after_restarts(code, [3, 5])
    assert is_same and "teson:" not in text, text


def late_modules():
    """A flag that stands for a lost module is not restored, so the script makes a new one."""
    each_step = """if state.global_step >= 2 and not getattr(self, "is_active", False):
            self.average, self.is_active = tiny_trainer.torch.nn.Linear(1, 1), True
        state.global_step >= 2 and self.average.zero_grad()"""
    with mock.patch.dict(os.environ, TESON_ACCEPT_CHANGES="1"):
        text, is_same, _ = restart_callback("easy = hard = 0", "pass", each_step)
    assert is_same and "has not restored `Curriculum.average`" in text, text
    assert "made before the first step" in text, text


def large_attributes():
    """Each of the two lists has 2 MB, and is saved only if it has changed."""
    data = "easy, hard = ([dict(text=f'{n:1000}', k=k) for n in range(2000)] for k in (%s, 2))"
    for change, saved_lists in (
        ("pass", 0),
        ("self.current = self.hard", 0),
        ("self.current = [1]", 0),
        ("self.hard[1501]['k'] += 1", 1),
    ):
        text, is_same, size = restart_callback(data % 1, change)
        assert is_same and "restored" not in text, (change, text)
        assert size // 2_000_000 == saved_lists, (change, size)
    text, _, _ = restart_callback(data % "os.getpid()", "pass")
    assert "has not restored `Curriculum.current`" in text, text


def random_data():
    """Each read of a data set draws anew, as under plain Python, and a restart repeats that."""
    import transformers.trainer  # noqa: F401

    script = pathlib.Path("views.py").absolute()
    script.write_text("""
import tiny_trainer, torch
class Views(torch.utils.data.Dataset):
    def __len__(self): return 4
    def __getitem__(self, index): return {"x": torch.randn(8), "labels": torch.ones(())}
seen = []
def make(sampler, steps):
    trainer = tiny_trainer.make(max_steps=steps, per_device_train_batch_size=1, save_strategy="no")
    trainer.train_dataset, trainer._get_train_sampler = Views(), lambda *_: sampler
    trainer.model[0].register_forward_pre_hook(lambda _, x: seen.append(x[0].sum().item()))
    return trainer
make([0, 1, 0, 0, 2, 0, 1, 0], 12).train()
trainer = make(range(4), 2)
for _ in range(3):
    trainer.train()
for _ in range(3):
    trainer.predict(Views())
print("RESULT", len(seen), len(set(seen)), sum(seen))
""")
    expected, found = (restarted([script], stops) for stops in ([], [3, 10, 15]))
    assert "RESULT 21 21 " in expected and result_of(found) == result_of(expected), expected + found


def trainers():
    import transformers.trainer  # noqa: F401

    for kinds, stops in (
        ("settings on_policy", [3, 10]),
        ("seeded", [6, 9, 10]),
        ("seeded stream", [7, 12]),
        ("seeded workers", [7]),
        ("seeded workers persistent", [7, 12]),
        ("by_identity", [3, 7]),
        ("curriculum", [7, 10]),
        ("resumes", [-7]),
    ):
        expected, found = (restarted([TRAINER, *kinds.split()], each) for each in ([], stops))
        assert result_of(expected) == result_of(found) != [], (
            kinds,
            expected[-900:],
            found[-2000:],
        )
        assert found.count("STOPPED") == len(stops) and "teson:" not in found, (kinds, found)
    text = restarted([TRAINER, "global"], [3])
    assert "CALLS 16" in text and "teson:" not in text, text

    folder = pathlib.Path(tempfile.mkdtemp(dir="."))
    session(folder, [TRAINER, "best"], 6)
    shutil.move(folder / "out", "out")
    assert "'out/checkpoint-4', is gone" in (text := session(folder, [TRAINER, "best"])), text
    pathlib.Path("out/checkpoint-4/optimizer.pt").unlink()
    assert "has no optimizer state" in (text := session(".", [TRAINER, "resumes"])), text


def names_of_a_split():
    """Older releases of transformers use one of the names only in the method that bf16 patches."""
    from teson.launch.integrations.transformers.mixed_precision import bf16_activations

    with bf16_activations(argparse.Namespace(_teson_translated=1, bf16=1, torch_compile=0)):
        compat.SPLIT_MODELS.check()


def missing_names():
    # Other tests install these.
    optional = "wandb", "mlflow", "trackio", "triton", "bitsandbytes", "axolotl", "h5py"
    # huggingface_hub brings one of these two, depending on its release.
    optional += ("httpx",) if importlib.util.find_spec("httpx2") else ("httpx2",)
    for each in (*vars(compat).values(), *compat.RANKS):
        if each is compat.TORCH_GPU and not torch.backends.cuda.is_built():
            continue  # Workers on the mock GPUs check it.
        if each is compat.VLLM_ENGINE and version("trl").startswith("1.20."):
            continue  # The tests on the mock GPUs also run TRL 1.21.
        if isinstance(each, compat.Dependency) and each.package not in optional:
            each.check()
    for owner, name, *parts in (
        ("transformers.Trainer", "_save", "has no _save(output_dir)", "use transformers 5.3 to"),
        ("trl.GRPOTrainer", "_generate_single_turn", "has no _generate_single_turn", "use trl 0."),
    ):
        pathlib.Path("a.py").write_text(f"import transformers, trl\ndel {owner}.{name}\n{owner}()")
        text = session(".", ["a.py"])
        assert all(part in text for part in parts), text


for name in sys.argv[1:]:
    globals()[name]()
