"""Writes Trainer scripts with side effects, hidden state, guards, stages and files, by seed.

`python generated_trainers.py FIRST COUNT` runs so many with a restart, and compares their weights,
state and files with plain `python`'s. Every fifth also runs with other names for its variables.
"""

import collections
import math
import pathlib
import random
import re
import sys
import tempfile

import transformers.trainer  # noqa: F401
from restarts import session

# An installed package, in whose objects the state is hidden.
PACKAGE = """
class Box:
    def __init__(self, inside): self.inside = inside
class Slotted:
    __slots__ = ("inside",)
    def __init__(self, inside): self.inside = inside
def enclose(inside):
    return lambda: inside
class Meter:
    def __init__(self): self.total, self.count = 0.0, 0
    def add(self, value): self.total += value; self.count += 1
"""
# A name with a $ is a variable of the script's.
SCRIPT = """
import collections, functools, os, random, shutil, types, numpy, torch, transformers, hiding
torch.manual_seed(0)
$rows = [dict(x=x, labels=x.sum()) for x in torch.randn(48, 4)]
shutil.rmtree("out", ignore_errors=True)
os.makedirs("out")
with open("out/steps", "w") as $file:
    $file.write("step\\n")

def $touch($x):
    $s = {holder}.hidden{access}
    {change}
    return {read}

class Net(torch.nn.Linear):
    scale = 1.0
    def forward(self, x, labels):
        $loss = (super().forward(x)[:, 0] * self.scale - labels).square().mean()
        return dict(loss={forward})

class Subclass(transformers.Trainer):
    def compute_loss(self, *arguments, **keywords):
        $loss = super().compute_loss(*arguments, **keywords)
        return {compute_loss}

class Callback(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        $model.scale = {on_step_end}
    def on_log(self, args, state, control, **_):
        $model.scale = {on_log}
        with open("out/steps", "a") as $file:
            print(state.global_step, file=$file)

$scores = []
for $stage in range({stages}):
    torch.manual_seed($stage)
    $model, $callback, $other = Net(4, 1), Callback(), types.SimpleNamespace()
    $arguments = transformers.TrainingArguments(
        "out", max_steps=6, learning_rate=0.05, per_device_train_batch_size=2, use_cpu=True,
        gradient_accumulation_steps={microbatches}, logging_steps=2, save_strategy="no",
        disable_tqdm=True, report_to="none")
    $trainer = Subclass($model, $arguments, train_dataset=$rows, callbacks=[$callback])
    {holder}.hidden = {hidden}
    if $arguments.process_index == 0:
        $rows.reverse()
    $trainer.train()
    $scores.append($touch(torch.ones(())))
    if {guard}:
        with open(f"out/weights{{$stage}}", "w") as $file:
            print($model.weight.tolist(), file=$file)
print("RESULT", $scores, [open(f"out/{{name}}").read() for name in sorted(os.listdir("out"))])
"""
HIDING = [
    ("hiding.Box({})", ".inside"),
    ("hiding.Slotted({})", ".inside"),
    ("hiding.enclose({})", "()"),
    ("[None, {}]", "[1]"),
    ("({},)", "[0]"),
    ("dict(a={})", "['a']"),
    ("functools.partial(print, {})", ".args[0]"),
]
# Each has its first value, its change by the tensor X, and a number that follows from it.
MERGED = [
    ("0", "V += 1", "V"),
    ("0.0", "V += X.item()", "V"),
    ("0.0", "V = max(V, X.item())", "V"),
    ("[0, 0.0]", "V[0] += 1; V[1] = X.item()", "sum(V)"),
    ("torch.zeros(2)", "V += X", "V.sum().item()"),
    ("torch.zeros(2)", "V = V + X", "V.sum().item()"),
    ("torch.zeros(2)", "V.data.add_(X)", "V.sum().item()"),
    ("numpy.zeros(3)", "V[int(X * 10) % 3] += 1", "float(V @ [1, 2, 3])"),
    ("[]", "V.append(X)", "float(sum(n * x for n, x in enumerate(V)))"),
    ("collections.deque(maxlen=7)", "V.append(X.item())", "sum(V)"),
    ("collections.Counter()", "V[int(X) % 3] += 1", "sum((k + 1) * n for k, n in V.items())"),
    ("set()", "V.add(int(X * 10))", "sum(V)"),
    ("collections.defaultdict(hiding.Meter)", "V['a'].add(X.item())", "V['a'].total"),
    ("None", "V = X * 2", "V.item()"),
]
# Here each change builds on the last, so microbatches that make it are not independent.
CHAINED = [
    ("torch.zeros(())", "V = 0.8 * V + 0.2 * X", "V.item()"),
    ("random.Random(1)", "pass", "V.random()"),
]
NOT_DATA = [("lambda: 0", "V = lambda earlier=V: earlier() + 1", "V()")]
NUMBER = re.compile(r"-?\d+\.?\d*(?:e-?\d+)?")


def generate(seed):
    """Returns a script, its replicas, the step of its restart, and whether it must be equal."""
    choice = random.Random(seed)
    states = MERGED + CHAINED + NOT_DATA
    state = states[seed % len(states)]
    first, change, read = (each.replace("V", "$s.inside").replace("X", "$x") for each in state)
    hidden, access = f"hiding.Box({first})", ""
    for wrapper, way in choice.choices(HIDING, k=choice.randrange(5)):
        hidden, access = wrapper.format(hidden), way + access
    sites = dict(forward="$loss", compute_loss="$loss")
    sites |= dict(on_step_end="$model.scale", on_log="$model.scale")
    site = choice.choice([*sites, "forward", "compute_loss"])
    is_in_item = sites[site] == "$loss"
    feeds_back = not is_in_item or choice.random() < 0.3
    value = "$loss.detach()" if is_in_item else "$model.weight.detach().norm()"
    sites[site] += f" * float(1 + {0.1 * feeds_back} * numpy.tanh($touch({value}) / 50))"
    stages, replicas = choice.choice([1, 1, 2]), choice.choice([1, 2, 2])
    text = SCRIPT.format(
        holder=choice.choice(["$model", "$trainer", "$callback", "$other"]),
        guard=choice.choice(["True", "$trainer.is_world_process_zero()"]),
        microbatches=choice.choice([2, 3, 6]),
        **dict(hidden=hidden, access=access, change=change, read=read, stages=stages, **sites),
    )
    stop = 6 * (stages - 1) + choice.randint(1, 5)
    return text, replicas, stop, state not in NOT_DATA


def numbers_in(text):
    return list(map(float, NUMBER.findall(text.partition("RESULT")[2])))


def outcome(script, replicas, stop, expected):
    folder = tempfile.mkdtemp(dir=".")
    said = session(folder, [script], stop, replicas=replicas)
    if "STOPPED" in said:
        said += session(folder, [script], replicas=replicas)
    found = numbers_in(said)
    close = (math.isclose(*pair, rel_tol=1e-4, abs_tol=1e-5) for pair in zip(found, expected))
    said = re.sub(r"teson: .* must compute all microbatches, in order.*", "", said)
    if re.search(r"(teson:|Refusal:).*`\S*hidden", said):
        return "named", said
    is_quiet = not re.search("teson: (?!the guard at)", said)
    return "equal" if len(found) == len(expected) and all(close) and is_quiet else "FAILED", said


def main(first, count):
    package = pathlib.Path("site-packages").absolute()
    package.mkdir(exist_ok=True)
    (package / "hiding.py").write_text(PACKAGE)
    sys.path.append(str(package))
    verdicts = collections.Counter()
    for seed in range(first, first + count):
        text, replicas, stop, is_data = generate(seed)
        script = pathlib.Path(f"{seed}.py").absolute()
        script.write_text(text.replace("$", ""))
        plain = session(tempfile.mkdtemp(dir="."), [script], is_launched=False)
        assert "RESULT" in plain, plain
        verdict, said = outcome(script, replicas, stop, numbers_in(plain))
        if seed % 5 == 0:
            script.write_text(re.sub(r"\$(\w+)", lambda name: f"v{name[1][::-1]}", text))
            if outcome(script, replicas, stop, numbers_in(plain))[0] != verdict:
                verdict = "FAILED"
        if verdict == "FAILED" or (is_data and verdict != "equal"):
            verdict = "FAILED"
            lines = re.findall(r"(?m)^[^{\n].*", plain + said)
            print(f"seed {seed}, {replicas} replicas, stop {stop}:", *lines[-12:], sep="\n")
        verdicts[verdict] += 1
    print(dict(verdicts))
    sys.exit("FAILED" in verdicts)


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
