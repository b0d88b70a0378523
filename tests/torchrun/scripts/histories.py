"""Writes files from histories that its checkpoint lacks. KILL lists the steps at which the
last rank dies once, and from the step WAIT on, steps are slow."""

import collections
import json
import os
import signal
import time
from pathlib import Path

import numpy
import pandas
import torch
import torch.distributed as dist

import teson

rates = [["step", "rate"]]


class Tracker:
    def __init__(self):
        self.curves = collections.defaultdict(list)


def train(net, optimizer, tracker, step):
    x = torch.randn(4, 8, generator=torch.Generator().manual_seed(2 * step + dist.get_rank()))
    loss = (net(x) - x).square().mean()
    tracker.curves["loss"].append(loss.detach())
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    rates.append([step, optimizer.param_groups[0]["lr"]])
    is_due = str(step) in os.environ.get("KILL", "").split() and dist.get_rank() == 1
    if is_due and not Path(f"killed-{step}").exists():
        Path(f"killed-{step}").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    time.sleep(0.3 * (step >= int(os.environ.get("WAIT", 99))))
    return loss.item()


def main():
    torch.manual_seed(0)
    net = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 8))
    optimizer = torch.optim.AdamW(net.parameters(), 0.01)
    done, saved = 0, []
    if os.path.exists("last.pt"):
        done, weights, state, saved = torch.load("last.pt")
        net.load_state_dict(weights)
        optimizer.load_state_dict(state)
    own = Path(f"epochs-{dist.get_rank()}.json")
    earlier, later = json.loads(own.read_text())[: done // 5] if done else [], []
    history, tracker, text, means = [], Tracker(), "means:", numpy.zeros(8)
    table, recent = pandas.DataFrame(columns=["epoch", "loss"]), collections.deque(maxlen=6)
    for epoch in range(done // 5, 8):
        losses = []
        for step in range(5 * epoch + 1, 5 * epoch + 6):
            losses.append(train(net, optimizer, tracker, step))
        saved.append(epoch)
        history.append({"epoch": epoch, "losses": losses})
        means[epoch] = sum(losses) / 5
        text += f" {means[epoch]}"
        table.loc[len(table)] = epoch, losses[0]
        recent.append(epoch)
        later.append(f"epoch {epoch}")
        own.write_text(json.dumps(earlier + later))
        is_asked = teson.should_save()
        if dist.get_rank() == 0:
            torch.save([step, net.state_dict(), optimizer.state_dict(), saved], "last.pt")
        if is_asked and "WAIT" in os.environ:
            time.sleep(60)  # The stop comes before another step.
        Path(f"history-{dist.get_rank()}.json").write_text(json.dumps(history))
    curve = torch.stack(tracker.curves["loss"]).tolist()
    others = rates, saved, text, means.tolist(), table.to_csv(), list(recent)
    Path(f"curves-{dist.get_rank()}.json").write_text(json.dumps([curve, *others]))


dist.init_process_group("gloo")
main()
dist.barrier()
dist.destroy_process_group()
