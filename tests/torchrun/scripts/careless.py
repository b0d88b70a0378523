"""careless.py HABIT: 40 steps with a checkpoint after every tenth, and a habit that a restart may
turn into a wrong result. With KILL=STEP, the last rank dies there once."""

import contextlib
import hashlib
import os
import signal
import sqlite3
import sys
from pathlib import Path

import torch
import torch.distributed as dist

(habit,) = sys.argv[1:]
rank = int(os.environ.get("RANK", 0))
out = Path(os.environ.get("OUT", "out"))
out.mkdir(exist_ok=True)
torch.manual_seed(0)
model = net = torch.nn.Sequential(torch.nn.Linear(8, 32), torch.nn.Linear(32, 8))
optimizer = torch.optim.AdamW(net.parameters(), 0.01)
if habit == "is_uneven":
    dist.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(net)


def load():
    global best
    if habit in ("only_exports", "reads_a_database") or not (out / "last.pt").exists():
        return 0
    step, weights, state, *scores = torch.load(out / "last.pt")
    best = min([best, *scores])
    net.load_state_dict(weights)
    optimizer.load_state_dict(state)
    return step


def save(step, name="last.pt"):
    if rank == 0 and habit == "only_exports":
        torch.save(net.state_dict(), out / name)
    elif rank == 0:
        scores = [float(best)] if habit == "knows_its_score" else []
        torch.save([step, net.state_dict(), optimizer.state_dict(), *scores], out / name)


@contextlib.contextmanager
def averaged_weights():
    """A stand-in for a moving average, which is swapped in through `.data`."""
    trained = [each.detach().clone() for each in net.parameters()]
    for each in net.parameters():
        each.data.mul_(0.99)
    yield
    for each, own in zip(net.parameters(), trained):
        each.data.copy_(own)


def train(step):
    number = step - done if habit == "rereads" else step
    if habit == "has_a_bad_batch":  # Each start shuffles anew.
        number += 1000 * done
        if number == 26:
            sys.exit("batch 26 is damaged")
    x = torch.randn(4, 8, generator=torch.Generator().manual_seed(2 * number + rank))
    optimizer.zero_grad()
    (model(x) - x).square().mean().backward()
    optimizer.step()


def die_if_due(step):
    is_last_rank = rank == int(os.environ.get("WORLD_SIZE", 1)) - 1
    if str(step) == os.environ.get("KILL") and is_last_rank and not Path("killed").exists():
        Path("killed").touch()
        if "NEIGHBOUR" in os.environ:
            os.system("sh -c 'echo another experiment >> results.csv'")  # Tesón sees no name.
        os.kill(os.getpid(), signal.SIGKILL)


def end_epoch(step):
    global best
    with averaged_weights() if habit == "saves_an_average" else contextlib.nullcontext():
        save(step)
    error = abs(step - float(os.environ.get("BEST", 0)))
    if habit == "knows_its_score":  # It improves again after a plateau.
        error = {10: 3, 20: 2, 30: 4, 40: 1}[step]
    if habit == "scores_with_tensors":
        error = torch.tensor(error)
    if "BEST" in os.environ and error < best:
        best = error
        save(step, "best.pt")


last = 40
if habit == "reads_a_database":
    (last,) = sqlite3.connect("rows.db").execute("select count(*) from rows").fetchone()
best = float("inf")
done = load()
for first in range(done, last, 10):
    with model.join() if habit == "is_uneven" else contextlib.nullcontext():
        for step in range(first + 1, first + (8 if rank else 11)):
            train(step)
            if step % 4 == 0 and rank == 0:
                with open("results.csv", "a") as file:
                    print(step, file=file)
            die_if_due(step)
    end_epoch(first + 10)
if rank == 0:
    print("RESULT", hashlib.sha256(net[0].weight.detach().numpy()).hexdigest())
if dist.is_initialized():
    dist.destroy_process_group()
