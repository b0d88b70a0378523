"""forgetful.py HABIT: a script whose checkpoint lacks what its habit needs.

With KILL=STEP, a rank dies there once. With WAIT=STEP, steps are slow from there on.
"""

import importlib
import os
import signal
import sys
import time
from pathlib import Path

import safetensors.torch
import torch
import torch.distributed as dist

import teson

(habit,) = sys.argv[1:]
STEPS = importlib.import_module("recipes").STEPS if habit == "has_a_package" else 60
FACTORS = {
    "warms_up": lambda done: min(done / 20, (60 - done) / 40),
    "decays_by_epoch": lambda done: 0.5 ** (done // 10),
}


def save(step):
    if dist.get_rank() == 0:
        safetensors.torch.save_file(net.state_dict(), "out/last.safetensors")
        torch.save([step, optimizer.state_dict(), schedule.state_dict()], "out/last.pt")
    dist.barrier()


def load():
    if not os.path.exists("out/last.pt") or habit in ("has_a_package", "has_a_board"):
        return 0
    net.load_state_dict(safetensors.torch.load_file("out/last.safetensors"))
    step, state, schedule_state = torch.load("out/last.pt")
    optimizer.load_state_dict(state)
    if "RESTORES" in os.environ:
        schedule.load_state_dict(schedule_state)
    return step


def validate(step):
    """The model of step 20 is the best."""
    global best
    if habit.startswith("picks_best") and abs(step - 20) < best and dist.get_rank() == 0:
        best = abs(step - 20)
        if habit == "picks_best_anew":
            Path("out/best.pt").unlink(missing_ok=True)
        with open("out/best.pt", "wb") as file:
            torch.save([step, net.state_dict()], file)


dist.init_process_group("gloo")
os.makedirs("out", exist_ok=True)
torch.manual_seed(int(os.environ.get("SEED", 0)))
net = torch.nn.Linear(8, int(os.environ.get("WIDTH", 8)))
model = torch.nn.parallel.DistributedDataParallel(net)
optimizer = torch.optim.AdamW(net.parameters(), 0.01)
schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, FACTORS.get(habit, lambda _: 1))
best = float("inf")
done = load()
if habit == "picks_best_at_start" and done:
    validate(done)
if habit == "has_a_board" and dist.get_rank() == 0:
    Path(f"run/events.out.tfevents.1700000000.host.{os.getpid()}.0").write_text("scalars")
for step in range(done + 1, STEPS + 1):
    x = torch.randn(4, 8, generator=torch.Generator().manual_seed(2 * step + dist.get_rank()))
    model(x).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    schedule.step()
    if teson.should_save() or step % 10 == 0:
        save(step)
    if step % 10 == 0:
        validate(step)
    if step >= int(os.environ.get("WAIT", STEPS + 1)):
        time.sleep(1)
    if str(step) == os.environ.get("KILL") and dist.get_rank() == 1 and not Path("killed").exists():
        Path("killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)
dist.barrier()
dist.destroy_process_group()
