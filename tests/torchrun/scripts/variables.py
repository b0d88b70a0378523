"""variables.py [HABIT]: four epochs of six steps, with a save after every fourth step.

The checkpoint holds none of its variables, and no barrier tells the other ranks of a save. KILL
lists the steps after which the last rank dies once. At the step WAIT, the script waits for SIGTERM,
saves and exits.
"""

import collections
import copy
import dataclasses
import itertools
import os
import random
import signal
import sys
import time
from pathlib import Path

import numpy
import torch
import torch.distributed as dist
from tqdm import tqdm

habit = "".join(sys.argv[1:])
rank = int(os.environ.get("RANK", 0))
world_size = int(os.environ.get("WORLD_SIZE", 1))
must_stop = False
tokens_seen = 0


@dataclasses.dataclass(slots=True)
class Row:
    step: int
    loss: torch.Tensor


class Meter:
    updates = 0

    def __init__(self):
        self.reset()

    def reset(self):
        self.total = 0
        self.count = 0

    def update(self, value):
        self.total += value
        self.count += 1


class Stopper:
    def __init__(self):
        self.best = torch.tensor(9.0)
        self.bad_epochs = 0
        self.weights = None

    def note(self, error, net):
        self.bad_epochs += 1
        if error < self.best:
            self.best = torch.tensor(error)
            self.bad_epochs = 0
            self.weights = copy.deepcopy(net if habit == "copies_its_model" else net.state_dict())


def counter():
    calls = 0

    def count():
        nonlocal calls
        calls += 1
        return calls

    return count


def on_sigterm(*_):
    global must_stop
    must_stop = True


def batch_of(step):
    return torch.randn(4, 8, generator=torch.Generator().manual_seed(2 * step + rank))


def main():
    global tokens_seen
    if "WAIT" in os.environ:
        signal.signal(signal.SIGTERM, on_sigterm)
    torch.manual_seed(0)
    model = net = torch.nn.Linear(8, 8)
    if world_size > 1:
        model = torch.nn.parallel.DistributedDataParallel(net)
    optimizer = torch.optim.AdamW(net.parameters(), 0.01)
    first = 0
    if os.path.exists("last.pt"):
        first, weights, state = torch.load("last.pt")
        net.load_state_dict(weights)
        optimizer.load_state_dict(state)
    done, baseline, stopper, count, losses = 0, 0.0, Stopper(), counter(), Meter()
    rows, long_rows, means, draws = [], [], [], []
    tally = {"samples": 0, "first": first, "pending": 1}
    by_epoch = collections.defaultdict(lambda: 0)
    visits = numpy.zeros(10_000_000 if habit == "has_a_huge_table" else 100_000)
    generators = numpy.random.default_rng(rank), random.Random(rank), torch.Generator()
    is_set_up = False
    began = last_report = time.monotonic()
    for epoch in range(first // 6, 4):
        losses.reset()
        total = 0.0
        skipped = (first + done) % 6
        batches = itertools.islice(map(batch_of, range(6 * epoch, 6 * epoch + 6)), skipped, None)
        for index, x in enumerate(tqdm(batches, disable=rank > 0)):
            tally["samples"] += len(x)
            loss = (model(x) - x).square().mean()
            # Each rank has its own baseline, but the same count.
            weight = 1 + tokens_seen / 1e5 + baseline * (habit == "has_a_baseline")
            (loss * weight).backward()
            optimizer.step()
            optimizer.zero_grad()
            if not is_set_up:
                os.environ["SET_UP"] = "yes"
                is_set_up = True
            assert os.environ["SET_UP"]
            done += 1
            step = 6 * epoch + skipped + index + 1
            assert step == first + done
            tokens_seen += x.numel()
            baseline = 0.9 * baseline + 0.001 * loss.item()
            total += loss.item()
            losses.update(loss.item())
            Meter.updates += 1
            rows.append(Row(count(), loss.detach()))
            long_rows += [[step] * 65 for _ in range(200)]
            visits[step * 1000] += 1
            by_epoch[epoch] += 1
            tally.pop("pending", None)
            assert 0 <= time.monotonic() - last_report <= time.monotonic() - began
            last_report = time.monotonic()
            if step % 6 == 0:
                stopper.note(abs(epoch - 1.0), net)
                means.append((total / 6, losses.total / losses.count, stopper.bad_epochs))
                draws += generators[0].random(), generators[1].random()
                draws.append(torch.rand(1, generator=generators[2]).item())
            while str(step) == os.environ.get("WAIT") and not must_stop:
                time.sleep(0.05)
            if (step % 4 == 0 or must_stop) and rank == 0:
                time.sleep(0.2 * (world_size > 1))  # The others are in their next step by now.
                torch.save([step, net.state_dict(), optimizer.state_dict()], "last.pt")
            if must_stop:
                return
            is_due = str(step) in os.environ.get("KILL", "").split() and rank == world_size - 1
            if is_due and not Path(f"killed-{step}").exists():
                os.mkfifo(f"killed-{step}")
                os.kill(os.getpid(), signal.SIGKILL)
    del tally["first"]
    result = [tokens_seen, tally, dict(by_epoch), Meter.updates, baseline, rows, means, draws]
    result += [stopper.best, stopper.weights, net.weight.tolist()]
    result += [sum(map(sum, long_rows)), visits.nonzero()[0].tolist()]
    Path(f"result-{rank}").write_text("\n".join(map(repr, result)))


if world_size > 1:
    dist.init_process_group("gloo")
main()
if world_size > 1:
    dist.barrier()
    dist.destroy_process_group()
