"""dependent.py [--plain] CASE...: trains with microbatches that depend on each other.

With --plain, the loop is plain PyTorch, and Tesón is not imported.
"""

import itertools
import json
import sys
import time
import types

import torch

if "--plain" in sys.argv:
    job = types.SimpleNamespace(keep=dict, steps=iter, accumulate=lambda f, x: list(map(f, x)))
    job.map = job.accumulate
else:
    import teson

    job = teson.join()


class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.table = torch.nn.Embedding(16, 4)
        self.head = torch.nn.Linear(4, 1)
        self.register_buffer("centre", torch.zeros(4))

    def forward(self, number):
        ids = (torch.arange(6) * 3 + number) % 16
        return (self.head(self.table(ids) - self.centre)[:, 0] - ids % 3).square().mean() / 6


def backward(number, scale=1.0):
    loss = net(number) * scale
    loss.backward()
    return loss.item()


def adversarial(number):
    """FGM, from step 3 on: a second pass, with the embedding moved along its gradient."""
    loss = backward(number)
    if number >= 12:
        table = net.table.weight
        original = table.data.clone()
        table.data.add_(table.grad / table.grad.norm())
        backward(number)
        table.data.copy_(original)
    return loss


def twice(number):
    """The second pass first comes when the all-reduce already overlaps the first one."""
    if number >= 12:
        backward(number + 1)
    return backward(number)


def clears(number):
    if number % 4 == 0:
        optimizer.zero_grad()
    return backward(number)


def smoothed(number):
    loss = backward(number)
    meter.loss = 0.9 * meter.loss + 0.1 * loss
    return loss


def first_use(number):
    if meter.first is None:
        meter.first = number + 2.0
    meter.count += 1
    return backward(number, meter.first / 2)


def warm_up(number):
    meter.count += 1
    return backward(number, 1 + (meter.count > 13))


def buffer(number):
    net.centre.lerp_(net.table.weight[number % 16].detach(), 0.1)
    return backward(number)


def flag(number):
    global is_late
    is_late |= number == 9
    return backward(number, 1 + is_late)


def large(number):
    """The step reads a value that is too large to be sent."""
    meter.table = torch.full([300_000], number / 20)
    return backward(number)


def timer(number):
    meter.seconds = 0.9 * meter.seconds + time.perf_counter()
    return backward(number)


def iterator(_):
    return backward(next(meter.numbers))


def score(number):
    meter.loss = 0.5 * meter.loss + 0.01 * number
    return meter.loss


results = {}
for name in (each for each in sys.argv[1:] if each != "--plain"):
    torch.manual_seed(0)
    net = Net()
    optimizer = torch.optim.SGD(net.parameters(), 0.1)
    meter = types.SimpleNamespace(loss=1.0, first=None, count=0, seconds=0.0)
    meter.numbers = itertools.count(0, 5)
    meter.table, is_late = torch.ones(1), False
    losses = []
    job.keep(net=net, optimizer=optimizer, losses=losses)
    for step in job.steps(range(7)):
        losses += job.accumulate(globals()[name], range(4 * step, 4 * step + 4))
        if name == "smoothed" and step == 5:
            losses += job.map(score, range(3))
        optimizer.param_groups[0]["lr"] = 0.2 * meter.loss * meter.table[0].item()
        optimizer.step()
        if name != "clears":
            optimizer.zero_grad(set_to_none=name != "warm_up")
    weights = [each.sum().item() for each in net.state_dict().values()]
    results[name] = [*weights, *losses, meter.count]
print("RESULT", json.dumps(results))
